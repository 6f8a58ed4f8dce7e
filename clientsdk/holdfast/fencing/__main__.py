"""``python -m holdfast.fencing postgresql`` prints the SQL that installs the fencing table and functions."""

from __future__ import annotations

import sys

from holdfast.errors import InvalidArgument
from holdfast.fencing._postgresql_script import install_script

_USAGE = "usage: python -m holdfast.fencing postgresql [--schema NAME] | psql -v ON_ERROR_STOP=1"


def main(arguments: list[str]) -> int:
    match arguments:
        case ["postgresql"]:
            schema = None
        case ["postgresql", "--schema", name]:
            schema = name
        case _:
            print(_USAGE, file=sys.stderr)
            return 2
    try:
        print(install_script(schema), end="")
    except InvalidArgument as error:
        print(error, file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
