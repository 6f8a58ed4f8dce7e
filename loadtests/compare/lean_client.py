"""Build and run the lean client, the load generator in ``lean/``."""

from __future__ import annotations

import json
import shutil
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from .messages import Timings

SOURCE = Path(__file__).with_name("lean")
GO_CLIENT = "clientsdk/languages/go/holdfast.go"
START = b"start\n"
"""The line that starts a turn. The window that ends the turn is the next line."""
_COUNT = struct.Struct("<Q")


def missing() -> str:
    """Return a message that says what to install, or an empty string if the client can be built."""
    return "" if shutil.which("go") else "Go is missing: apt install golang-go"


def build(to: Path, commit: str | None = None) -> Path:
    """Build the program at ``to``, with Holdfast's Go client from a Git commit or from the checkout.

    Raises ``CalledProcessError`` if Git or the compiler fails.
    """
    replaced = {}
    if commit:
        client = to.with_suffix(".go")
        client.write_bytes(subprocess.check_output(["git", "show", f"{commit}:{GO_CLIENT}"], cwd=SOURCE))
        ours = SOURCE.resolve().parents[2] / GO_CLIENT
        # An empty name hides a file. The optional files of the package fit only the client of the checkout.
        replaced = dict.fromkeys(map(str, ours.parent.glob("*.go")), "") | {str(ours): str(client)}
    overlay = to.with_suffix(".json")
    overlay.write_text(json.dumps({"Replace": replaced}))
    subprocess.run(["go", "build", "-buildvcs=false", "-overlay", overlay, "-o", to], cwd=SOURCE.resolve(), check=True)
    return to


def command(program: Path, protocol: str, addresses: Sequence[str], callers: int, connections: int) -> list[str]:
    words = {"protocol": protocol, "addresses": ",".join(addresses), "callers": callers, "connections": connections}
    return [str(program), *(f"-{flag}={value}" for flag, value in words.items())]


def read_turn(output: IO[bytes]) -> Timings:
    """Read the results of one turn from a buffered stream. Raises ``struct.error`` if the program has exited."""
    (count,) = _COUNT.unpack(output.read(_COUNT.size))
    values = struct.unpack(f"<{2 * count}d", output.read(16 * count))
    return Timings(sorted(values[:count]), sorted(values[count:]))
