"""``python -m tests.compatibility [PYTEST OPTIONS]``: run the examples in the last release's docs on today's code.

The release's own tests extract and run them. ``-k`` selects some of them.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.sources import ROOT
from tests.system.released.checkout import LAST_RELEASE

from .tree import SetupError, build_tree, verify_tree

EXAMPLE_TESTS = (
    "tests/system/integration/manual",
    "--ignore=tests/system/integration/manual/test_by_hand.py",  # It runs no example, only removed commands.
    "--ignore=tests/system/integration/manual/test_node_form_page.py",  # Its commands were removed.
    # That page is for contributors, and its commands run the release's simulator.
    "--deselect=tests/system/integration/manual/test_readme.py::test_commands_on_testing_page_exist",
    # Held locks no longer pin slots, and the changelog says to read the stragglers instead of their forecast.
    "--deselect=tests/system/integration/manual/test_pools_page.py::test_pinned_slots_are_announced_and_delay_only_their_own_change",
    "tests/system/integration/commands/test_pipelines.py::test_ci_job_of_the_guide_deploys_under_the_lock",
    "tests/system/integration/commands/test_tenant_apply.py::test_example_in_the_manual_runs_as_written",
    "tests/system/integration/commands/test_tenant_apply.py::test_own_plan_of_the_manual_sets_its_tenants_and_follows_edits",
    "tests/system/integration/tls/test_certs_command.py::test_commands_of_the_page_keep_the_names_and_the_token",
    "tests/system/contract/test_recipes_page.py",
    "tests/system/languages/test_javascript.py::test_recipes_in_the_readme_run",
    "tests/system/languages/test_java.py::test_example_for_spring_runs_once_when_its_timer_fires_twice",
    "tests/system/languages/test_php.py::test_readme_example_prints_the_metadata_of_a_semaphore",
    "tests/system/languages/test_ruby.py::test_readme_example_prints_the_metadata_of_a_semaphore",
    "tests/common/servers/test_settings.py::test_example_config_in_docs_is_valid",
    "tests/loadtests/test_locust_user.py",
    "tests/sdk/fencing/test_postgresql_install.py::test_documented_command_fails_if_it_cannot_install",
    "tests/sdk/kit/test_page.py",
    "tests/sdk/recipes/test_cluster.py::test_example_in_recipes_guide_prints_documented_output",
    # These come apart from the other languages to get a new cluster, because each leaves a permit of one semaphore.
    "tests/system/languages/test_go.py::test_semaphore_in_the_readme_runs",
    "tests/system/languages/test_java.py::test_semaphore_in_the_readme_runs",
)
CURRENT_HELPERS: tuple[str, ...] = ()
"""The release's versions of these files import private names that have changed, so the checkout's replace them."""
UPGRADE_STEPS: tuple[tuple[str, str, str], ...] = (
    # A period of more than an hour needs a time zone.
    ("docs/guide/test-kit.md", "every=86400)", 'every=86400, timezone="UTC")'),
    # A block continues under the grant of an earlier acquire() only through hand_over().
    ("docs/reference/sdk.md", "...     finish(lock)\n", "...     finish(lock.hand_over())\n"),
    (
        "docs/reference/sdk.md",
        "lock.acquire()\n...     client.force",
        "grant = lock.acquire().hand_over()\n...     client.force",
    ),
    ("docs/reference/sdk.md", 'lock:\n...                 print("new', 'grant:\n...                 print("new'),
    # A client can be pickled. A session still cannot.
    ("docs/reference/sdk.md", ">>> pickle.dumps(client)", ">>> pickle.dumps(client.session())"),
)
"""The changes that the changelog requires of the release's examples: a page, its text and the replacement."""


def run(options: list[str]) -> int:
    """Run the release's tests, and return pytest's exit code."""
    with tempfile.TemporaryDirectory(prefix="holdfast-release-") as folder:
        tree = Path(folder)
        tree.chmod(0o755)  # PostgreSQL runs as another user
        build_tree(ROOT, LAST_RELEASE, tree)
        verify_tree(ROOT, tree)
        for helper in CURRENT_HELPERS:
            shutil.copy(ROOT / helper, tree / helper)
        for page, old, new in UPGRADE_STEPS:
            (tree / page).write_text((tree / page).read_text().replace(old, new))
        command = [sys.executable, "-m", "pytest", *EXAMPLE_TESTS, "-m", "not soak"]
        return subprocess.run([*command, *options], cwd=tree, check=False).returncode


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except SetupError as error:
        sys.exit(str(error))
