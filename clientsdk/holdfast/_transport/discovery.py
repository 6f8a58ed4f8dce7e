"""The clusters that ``holdfast up`` runs on this machine.

``up`` leaves a file (mode 0600) in the user's state directory for as long as it runs, so that another terminal needs no
settings. The name has the listen address and the process id, so removing an old file never removes a successor's.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.redact import redacted


class Credentials(msgspec.Struct, frozen=True):
    """``pid``: of the ``up`` that runs the cluster, 0 when the environment named it. ``authority``: the file of its TLS
    authority, empty without TLS or when the system trusts it."""

    url: str
    api_key: str
    pid: int = 0
    operator_key: str = ""
    """Empty where it is not known."""
    authority: str = ""

    def __repr__(self) -> str:
        return redacted(self, "api_key", "operator_key")


def state_directory(environment: Mapping[str, str] = os.environ) -> Path:
    base = environment.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    return Path(base) / "holdfast"


def announce(credentials: Credentials, listen: str) -> Path:
    """Leave them for other terminals; remove the file when the cluster stops. Raises ``OSError``."""
    directory = state_directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    stem = f"local-{listen.replace(':', '-')}"
    path = directory / f"{stem}.{credentials.pid}.json"
    part = path.with_suffix(".part")
    with os.fdopen(os.open(part, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600), "wb") as file:
        file.write(msgspec.json.encode(credentials))
    # An earlier 'up' may still run, although its routers have left this address. Release 0.4.0 named no process.
    for earlier in [directory / f"{stem}.json", *directory.glob(f"{glob.escape(stem)}.*.json")]:
        with contextlib.suppress(OSError):
            earlier.unlink()
    part.replace(path)
    return path


def clusters_here() -> list[Credentials]:
    """Those whose ``up`` still runs. Raises ``OSError``, and ``RuntimeError`` where there is no home directory."""
    found = []
    for path in sorted(state_directory().glob("local-*.json")):
        try:
            local = msgspec.json.decode(path.read_bytes(), type=Credentials)
        except (OSError, *UNREADABLE):
            continue
        if _runs(local.pid):
            found.append(local)
        else:
            # Left by an 'up' that was killed. Another user's file in a shared directory is not ours to remove.
            with contextlib.suppress(OSError):
                path.unlink()
    return found


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
