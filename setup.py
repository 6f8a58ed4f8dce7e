"""Extensions of the modules that every operation passes, made by mypyc from the very sources beside them
(docs/internals/adr/0007-compiled-machine.md). Without a C compiler, a wheel has the sources alone.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

COMPILED = {
    # Not core/call, from which classes of the router and of the agent inherit.
    "clientsdk/holdfast": """
        core/channel core/client core/clocks core/delegated core/lease core/lock core/refusals core/runtime core/session
        core/claim core/watch _util/sampling
    """,
    "shard/holdfast_shard": """
        raft/host raft/links raft/log raft/member raft/replica raft/replication raft/segments
        machine/account machine/backlog machine/claims machine/deadlines machine/expiry machine/lock_table
        machine/name_index machine/operations machine/rows machine/tree machine/work
    """,
    "router/holdfast_router": """
        admission/limiter
        dispatch/group dispatch/groups dispatch/queues
        sdk/connection sdk/requests
    """,
}
"""By package: where profiles of busy processes point (docs/reference/benchmarks.md)."""

# Never in the checkout, where a later wheel would find what was made of older sources.
SCRATCH = tempfile.mkdtemp(prefix="holdfast-build-")
atexit.register(shutil.rmtree, SCRATCH, ignore_errors=True)


def extensions() -> list[Extension]:
    from mypyc.build import mypycify  # noqa: PLC0415 - pip brings it for CPython alone

    os.environ["MYPYPATH"] = os.pathsep.join(str(Path(package).parent) for package in COMPILED)
    # Types are checked elsewhere; here they only say what to make.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={os.devnull}"]
    return [
        extension
        for package, modules in COMPILED.items()
        for extension in mypycify(
            [*options, *(f"{package}/{module}.py" for module in modules.split())],
            opt_level="2",
            debug_level="0",
            target_dir=f"{SCRATCH}/{Path(package).name}",
            group_name=Path(package).name,
        )
    ]


def give_up(error: BaseException) -> None:
    print(f"holdfast: not compiled, the sources will run: {error}", file=sys.stderr)


class AllOrNone(build_ext):
    """A package's extensions are one library and a door to it for each module: some alone would not do."""

    def run(self) -> None:
        self.parallel = os.cpu_count()
        try:
            super().run()
        except Exception as error:  # noqa: BLE001 - compilers and linkers fail in many ways; all mean the same
            give_up(error)
            for extension in self.extensions:
                Path(self.get_ext_fullpath(extension.name)).unlink(missing_ok=True)
            self.extensions = self.distribution.ext_modules = []


class Wheel(bdist_wheel):
    def run(self) -> None:
        self.run_command("build")
        self.root_is_pure = not self.distribution.ext_modules  # for any Python, if nothing was compiled
        super().run()


made: list[Extension] = []
# Not for metadata, nor for an editable install, whose sources change.
if "bdist_wheel" in sys.argv and not os.environ.get("HOLDFAST_PURE_PYTHON"):
    try:
        made = extensions()
    except (Exception, SystemExit) as error:  # noqa: BLE001 - as above
        give_up(error)
setup(
    ext_modules=made,
    cmdclass={"build_ext": AllOrNone, "bdist_wheel": Wheel},
    options={"build": {"build_base": SCRATCH}},
)
