"""Finds out whether a command can be started, without starting it."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil

from holdfast_cli.exits import CommandError, Exit

_SHEBANG = re.compile(rb"#![ \t]*([^ \t\n\0]+)(?:[ \t]+([^ \t\n\0]+))?")
_SHEBANG_BYTES_MAX = 256


def start_error(program: str, error_number: int) -> CommandError:
    if error_number == errno.ENOENT:
        return CommandError(Exit.NOT_FOUND, f"{program}: command not found")
    return CommandError(Exit.CANNOT_RUN, f"{program}: {os.strerror(error_number)}")


def check_command(program: str) -> None:
    """Raise :class:`CommandError` if the program, or the interpreter in its ``#!`` line, cannot be run."""
    path, shebang = _find(program, program), None
    with contextlib.suppress(OSError), open(path, "rb") as file:  # A binary need not be readable.
        shebang = _SHEBANG.match(file.read(_SHEBANG_BYTES_MAX))
    if shebang:
        interpreter, argument = (os.fsdecode(word) for word in shebang.groups(b""))
        _find(os.path.join(os.curdir, interpreter), f"{program}: interpreter {interpreter!r}")
        # An option or a variable can change where env looks.
        if os.path.basename(interpreter) == "env" and re.fullmatch(r"[^-=][^=]*", argument):
            _find(argument, f"{program}: interpreter {argument!r}")


def _find(program: str, title: str) -> str:
    if path := shutil.which(program):
        return path
    exists = os.path.exists(program) if os.sep in program else shutil.which(program, os.F_OK)
    raise start_error(title, errno.EACCES if exists else errno.ENOENT)
