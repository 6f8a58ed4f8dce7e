"""The command ``holdfast`` as a module, which is how all processes of a run are started."""

from __future__ import annotations

from holdfast.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
