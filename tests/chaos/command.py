"""Runs the ``holdfast`` command as a module. A chaos run starts its servers this way."""

from __future__ import annotations

from holdfast.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
