"""A stand-in for kubectl, which keeps secrets and volumes as directories: python kubectl.py ROOT ARGUMENTS...

If ROOT/fail exists, it holds the number of the call that fails, and whether it fails before or after its effect.
A script for a router's pod is passed to the program ROOT/in-router, and fails while that does not exist.
"""

import base64
import json
import subprocess
import sys
from pathlib import Path


def store(place: Path, files: dict[str, str]) -> None:
    place.mkdir(exist_ok=True)
    for key, text in files.items():
        (place / key).write_text(text)


def state_of(root: Path, pod: str) -> str:
    """Return the state of the init container. A pod starts at the second look after its secret was created."""
    if not (root / pod).exists():
        if (root / "holdfast-node-tls").exists():
            (root / pod).mkdir()
        return ""
    return "Completed" if (root / pod / "node").exists() else "2026-01-01T00:00:00Z"


def run(root: Path, verb: str, words: list[str]) -> None:
    name = next((word for word in words if word.startswith("holdfast-")), "")
    if verb == "exec" and "deployment/holdfast-router" in words:
        sys.exit(subprocess.call([root / "in-router", words[-1]]) if (root / "in-router").exists() else "no pod runs")
    elif verb == "exec":
        if state_of(root, name) in ("", "Completed"):
            sys.exit('container not found ("data")')
        script = words[-1].replace("/data/", f"{root / name}/").replace("sync", "true")
        subprocess.run(["sh", "-c", script], check=True)
    elif verb == "get" and words[0] == "pod":
        print(state_of(root, name), end="")
    elif verb == "get" and (root / name).exists() and words[-1] == "name":
        print(f"secret/{name}")
    elif verb == "get" and (root / name).exists():
        print(base64.b64encode((root / name / "formation.json").read_bytes()).decode(), end="")
    elif verb == "apply":
        name, files = json.load(sys.stdin)
        store(root / name, files)
    elif verb == "create":
        given = [word.partition("=")[2].rpartition("=") for word in words if word.startswith("--from-file=")]
        files = {key or Path(file).name: Path(file).read_text() for key, _, file in given}
        if "--dry-run=client" in words:
            print(json.dumps([name, files]))
        elif (root / name).exists():
            sys.exit(f'error: failed to create secret secrets "{name}" already exists')
        else:
            store(root / name, files)


def install(root: Path) -> None:
    """Create the program ``kubectl`` in ``root``."""
    (root / "kubectl").write_text(f'#!/bin/sh\nexec {sys.executable} -I -S {__file__} {root} "$@"\n')
    (root / "kubectl").chmod(0o700)


def main() -> None:
    root = Path(sys.argv[1])
    with (root / "calls").open("a") as calls:
        calls.write(".")
    number = (root / "calls").stat().st_size
    fault = (root / "fail").read_text() if (root / "fail").exists() else ""
    if fault != f"{number} before":
        run(root, sys.argv[4], sys.argv[5:])
    if fault.startswith(f"{number} "):
        sys.exit("the connection to the server was lost")


if __name__ == "__main__":
    main()
