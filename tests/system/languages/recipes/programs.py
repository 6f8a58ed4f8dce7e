"""Builds the programs that take part in jobs and elections.

They take the same commands, and print a line for each event. A loss prints ``lost``. A refusal prints ``error CODE``,
and except in Python its message on the next line.

``once NAME EVERY_MS SCHEDULE TIMEZONE RETRY TTL_MS WAIT_MS``
    The work prints ``running TOKEN WINDOW_MS`` and reads a line, and fails if that is ``fail``. The outcome is ``ran``,
    ``failed`` or ``skipped RUNNING``.
``lead NAME VALUE TTL_MS``
    Prints ``leading TOKEN``. The input ``resign`` is answered with ``resigned``, and a new value with ``proclaimed``.
``leader NAME``, ``observe NAME``
    Print ``leader TOKEN xHEX`` with the value in hex, or ``none``. Only Go and Java have these.
``checkpoint NAME``
    Prints ``leading TOKEN``, and responds to each input with ``ok``, ``xHEX`` for loaded data, ``lost`` or
    ``error CODE``. The inputs are ``load``, ``save xHEX``, ``invalid`` to save a string that is not valid text,
    ``race`` to save 1 to 5 from concurrent callers in this order, and ``release``. Python does not have this.
``count NAME TTL_MS``
    Leads again and again, and adds 1 to the checkpoint three times in each term. Prints ``loaded TOKEN VALUE`` and
    ``saved TOKEN VALUE``, or ``failed`` and the error that has ended a term.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from ..scenario import CLIENTS, build_go

HERE = Path(__file__).parent
NEEDS = {"go": ("go",), "java": ("javac", "java"), "javascript": ("node",), "python": ()}


def build(language: str, folder: Path) -> list[str]:
    """Return the command of a language's program."""
    if language == "go":
        return [str(build_go((HERE / "participant.go").read_text(), folder, with_recipes=True))]
    if language == "java":
        sources = [*CLIENTS.glob("java/*.java"), HERE / "Participant.java"]
        subprocess.run(["javac", "-encoding", "UTF-8", "-d", folder, *sources], check=True)
        return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", str(folder), "Participant"]
    if language == "javascript":
        return ["node", str(HERE / "participant.mjs")]
    return [sys.executable, str(HERE / "participant.py")]
