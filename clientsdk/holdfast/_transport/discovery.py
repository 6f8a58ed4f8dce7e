"""Finds the clusters that ``holdfast up`` runs on this machine.

While it runs, ``up`` keeps a file (mode 0600) in the user's state directory, so that other terminals need no settings.
The file name contains the listen address and the process id, so cleaning up after an old cluster never removes the file
of a newer one.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.redact import redacted_repr
from holdfast_common.protocol.text.values import read_env


class Credentials(msgspec.Struct, frozen=True):
    """The address and API keys of a cluster.

    ``pid`` is the process id of the ``up`` command, or 0 if the values come from the environment. ``authority`` is the
    path of the CA certificate, and is empty without TLS or if the system trusts the CA.
    """

    url: str
    api_key: str
    pid: int = 0
    operator_key: str = ""
    """The operator's API key, or an empty string if it is unknown."""
    authority: str = ""

    def __repr__(self) -> str:
        return redacted_repr(self, "api_key", "operator_key")


def state_directory(environment: Mapping[str, str] = os.environ) -> Path:
    base = os.path.expanduser(read_env("XDG_STATE_HOME", environment)) or str(Path.home() / ".local" / "state")
    return Path(base) / "holdfast"


def announce(credentials: Credentials, listen: str) -> Path:
    """Write the credentials file and return its path. The caller must remove it when the cluster stops.

    Raise ``OSError`` if the file cannot be written.
    """
    directory = state_directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    stem = f"local-{listen.replace(':', '-')}"
    path = directory / f"{stem}.{credentials.pid}.json"
    temp_path = path.with_suffix(".part")
    with os.fdopen(os.open(temp_path, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600), "wb") as file:
        file.write(msgspec.json.encode(credentials))
    # An earlier 'up' may still be running after its routers have left this address.
    for earlier in directory.glob(f"{glob.escape(stem)}.*.json"):
        with contextlib.suppress(OSError):
            earlier.unlink()
    temp_path.replace(path)
    return path


def clusters_here() -> list[Credentials]:
    """Return the clusters whose ``up`` is still running.

    Raise ``OSError`` if the state directory cannot be read, or ``RuntimeError`` if there is no home directory.
    """
    clusters = []
    for path in sorted(state_directory().glob("local-*.json")):
        try:
            local = msgspec.json.decode(path.read_bytes(), type=Credentials)
        except (OSError, *DECODE_ERRORS):
            continue
        if _is_running(local.pid):
            clusters.append(local)
        else:
            # This file is from an 'up' that was killed. Removing it fails if it belongs to another user.
            with contextlib.suppress(OSError):
                path.unlink()
    return clusters


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
