"""A stub for old scripts that run ``python -m holdfast_shard.compiling``. The modules are now compiled during
installation (ADR 7)."""

from holdfast._util.extensions import INSTALLING_COMPILES

if __name__ == "__main__":
    print(INSTALLING_COMPILES)
