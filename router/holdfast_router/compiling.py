"""A no-op for scripts that still run ``python -m holdfast_router.compiling``. The modules are now compiled during
installation (ADR 7)."""

from holdfast._util.extensions import INSTALLING_COMPILES

if __name__ == "__main__":
    print(INSTALLING_COMPILES)
