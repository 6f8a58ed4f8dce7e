"""``python -m tests.ci.repeat DIR``: run the tests that ``timeouts.py`` has recorded once more, one at a time."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

FILES_MAX = 3


def passes_now(record: dict[str, Any]) -> bool:
    print("\n=== repeating", *record["failures"], flush=True)
    command, environment = [*record["command"], *record["failures"]], os.environ | {"PATH": record["path"]}
    return subprocess.run(command, cwd=record["directory"], env=environment, check=False).returncode == 0


def repeat(folder: Path) -> str | None:
    """Repeat the recorded tests, and print their first failures. Return an error message unless all have passed."""
    records = [json.loads(file.read_text()) for file in sorted(folder.iterdir())]
    files = {(record["directory"], test.partition("::")[0]) for record in records for test in record["failures"]}
    if len(files) > FILES_MAX:
        error = f"The tests that ran out of time must be in at most {FILES_MAX} files, got {len(files)}."
    else:
        error = None if all(map(passes_now, records)) else "A test that ran out of time has failed again."
    for record in records:
        for test, failure in record["failures"].items():
            print(f"\n=== first failure of {test}\n{failure}\n=== RAN OUT OF TIME: {test}", flush=True)
    return error


if __name__ == "__main__":
    sys.exit(repeat(Path(sys.argv[1])))
