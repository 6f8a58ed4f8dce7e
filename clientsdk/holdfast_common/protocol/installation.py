"""Builds the commands that add an extra to this installation or compile it, for use in messages.

The package is on no package index, so a command must name its source. pip and uv record that source at
installation (PEP 610).
"""

from __future__ import annotations

import os
import shlex
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

PACKAGE: Final = "holdfast-locks"
_COMPILE: Final = "HOLDFAST_COMPILE=1"
_IN_CHECKOUT: Final = "  # in a checkout of Holdfast"


class _Repository(msgspec.Struct):
    vcs: str
    commit_id: str


class _Directory(msgspec.Struct):
    editable: bool = False


class _DirectUrl(msgspec.Struct):
    """The contents of ``direct_url.json``."""

    url: str
    vcs_info: _Repository | None = None
    dir_info: _Directory | None = None
    subdirectory: str = ""


class _Installation(NamedTuple):
    source: Path | str | None = None
    """The checkout or the URL from which pip installed the package, or None if it is unknown or gone."""
    is_editable: bool = False
    has_extensions: bool = False
    is_by_uv: bool = False


def install_command(extra: str) -> str:
    """Return the shell command that adds ``extra`` to this installation. A compiled installation stays compiled."""
    installation = _find_installation()
    command = _pip_command(installation, f"[{extra}]", *(["-e"] if installation.is_editable else []))
    # pip builds the package again, unless it comes from a wheel.
    return f"{_COMPILE} {command}" if installation.has_extensions and not _is_wheel(installation.source) else command


def compile_command() -> str:
    """Return the shell command after which this installation runs compiled modules."""
    installation = _find_installation()
    if installation.has_extensions:
        return "unset HOLDFAST_PURE_PYTHON"
    if (
        installation.is_editable
        and isinstance(installation.source, Path)
        and Path(sys.prefix) == installation.source / ".venv"
    ):
        # The Makefile's environment must stay editable, so the Makefile builds a copy.
        copy = shlex.quote(str(installation.source / ".venv" / "compiled-packages"))
        return f"make -C {shlex.quote(str(installation.source))} compiled && export PYTHONPATH={copy}"
    if _is_wheel(installation.source):
        installation = installation._replace(source=None)
    # Without these options, pip would keep the installed package or reuse its uncompiled wheel.
    return f"{_COMPILE} {_pip_command(installation, '', '--force-reinstall', '--no-deps', '--no-cache-dir')}"


def uncompiled_advice() -> str | None:
    """Return the advice that a server gives at startup, or None if this process runs compiled modules."""
    # One module stands for all, because a build compiles all of them or fails.
    if str(import_module("holdfast_common.protocol.stream").__file__).endswith(tuple(EXTENSION_SUFFIXES)):
        return None
    return f"to use less CPU, run this and start again: {compile_command()}"


def _pip_command(installation: _Installation, extras: str, *options: str) -> str:
    source = installation.source
    requirement = f"{PACKAGE}{extras} @ {source}" if isinstance(source, str) else f"{source or '.'}{extras}"
    if installation.is_by_uv or find_spec("pip") is None:  # uv puts no pip into its environments.
        installer = ["uv", "pip", "install", "--python", sys.executable]
    else:
        installer = [sys.executable, "-m", "pip", "install"]
    command = shlex.join([*installer, *options, requirement])
    return command if source else command + _IN_CHECKOUT


def _is_wheel(source: Path | str | None) -> bool:
    return isinstance(source, str) and source.endswith(".whl")


def _find_installation() -> _Installation:
    from importlib.metadata import distributions  # noqa: PLC0415 - slow to import

    # A checkout on the import path can contribute metadata too, but that has no RECORD.
    for distribution in distributions(name=PACKAGE):
        if (record := distribution.read_text("RECORD")) is None:
            continue
        is_by_uv = (distribution.read_text("INSTALLER") or "").strip() == "uv"
        installation = _Installation(has_extensions="__mypyc" in record, is_by_uv=is_by_uv)
        try:
            origin = msgspec.json.decode(distribution.read_text("direct_url.json") or "", type=_DirectUrl)
        except msgspec.DecodeError:
            return installation
        source = _install_source(origin)
        is_editable = bool(source and origin.dir_info and origin.dir_info.editable)
        return installation._replace(source=source, is_editable=is_editable)
    return _Installation()


def _install_source(origin: _DirectUrl) -> Path | str | None:
    from urllib.parse import unquote, urlsplit  # noqa: PLC0415 - slow to import

    fragment = f"#subdirectory={origin.subdirectory}" if origin.subdirectory else ""
    if origin.vcs_info is not None:
        repository = origin.url.replace("file:///", "file://localhost/")  # Older releases of pip require a host.
        return f"{origin.vcs_info.vcs}+{repository}@{origin.vcs_info.commit_id}{fragment}"
    url = urlsplit(origin.url)
    path = Path(unquote(url.path))
    # Path.exists raises if the server's user cannot search the checkout's folder, such as /root.
    if url.scheme == "file" and not os.path.exists(path):
        return None
    return path / origin.subdirectory if origin.dir_info is not None else origin.url + fragment
