"""Keep the settings of a developer's shell away from the tests and their child processes."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from pathlib import Path

SETTINGS = re.compile(
    r"""
      HOLDFAST_(?!TEST_|PURE_PYTHON|REPLAY_).+
    | (OTEL|GRPC|LOCUST|AWS|PROMETHEUS|REDISCLI|_?TYPER|WATCHDOG)_.+ | PG[A-Z_]+
    | TRACEPARENT | TRACESTATE | NOTIFY_SOCKET | SSLKEYLOGFILE
    | (FORCE_|NO_|CLI|PY_|PYTHON_)COLOR.* | COLORTERM | TTY_.+ | GITHUB_ACTIONS | COLUMNS | LINES | TERMINAL_WIDTH
    | PYTHON(WARNINGS|DEVMODE|ASYNCIODEBUG|IOENCODING|INSPECT|SAFEPATH|OPTIMIZE) | BASH_ENV | CDPATH
    """,
    re.VERBOSE,
)
SAVED_PROXY = "HOLDFAST_TEST_SHELL_"
"""The prefix under which the proxy variables are kept for the tests that download packages."""
TEMPORARY_BYTES_MAX = 28
"""The room for ``TMPDIR`` and the user's name in the path of a Unix socket, which pytest's folders mostly fill."""


def isolate() -> None:
    """Clean this process's environment."""
    for name in list(os.environ):
        if re.fullmatch(r"[a-z_]+_proxy", name, re.IGNORECASE) and not name.startswith(SAVED_PROXY):
            os.environ[SAVED_PROXY + name] = os.environ.pop(name)
        elif SETTINGS.fullmatch(name):
            del os.environ[name]
    os.environ["TERM"] = "xterm"
    # Shell commands can then name ``holdfast`` and ``python`` without a path that would need quotes.
    os.environ["PATH"] = os.pathsep.join(dict.fromkeys([str(Path(sys.executable).parent), *os.get_exec_path()]))
    folder, user = tempfile.gettempdir(), os.environ.get("LOGNAME") or os.environ.get("USER", "root")
    if not re.fullmatch(r"[\w/.-]+", folder, re.ASCII) or len(folder + user) > TEMPORARY_BYTES_MAX:
        os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"


def shell_proxies() -> dict[str, str]:
    """Return the shell's proxy variables, with an exception for this machine."""
    saved = {
        name.removeprefix(SAVED_PROXY): value for name, value in os.environ.items() if name.startswith(SAVED_PROXY)
    }
    direct = ",".join(filter(None, [saved.get("no_proxy") or saved.get("NO_PROXY"), "127.0.0.1,localhost,::1"]))
    return saved | {"no_proxy": direct, "NO_PROXY": direct}
