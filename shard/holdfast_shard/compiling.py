"""``python -m holdfast_shard.compiling``: for scripts that still call it. Installing Holdfast compiles (ADR 7)."""

from holdfast._util.extensions import INSTALLING_COMPILES

if __name__ == "__main__":
    print(INSTALLING_COMPILES)
