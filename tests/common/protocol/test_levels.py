"""Every comparison with a level names the feature that it guards."""

from __future__ import annotations

import re

from holdfast_common.protocol import levels
from tests.support.sources import PRODUCT, ROOT

LEVELS_FILE = ROOT / "clientsdk/holdfast_common/protocol/levels.py"


def test_source_uses_no_name_or_number_of_a_whole_level() -> None:
    whole_levels = re.findall(r"^(\w+_LEVEL): Final = \d+$", LEVELS_FILE.read_text(), re.MULTILINE)
    assert len(whole_levels) == levels.NEWEST - levels.OLDEST
    pattern = re.compile(rf"\b(?:{'|'.join(whole_levels)})\b|(?:level|requires) (?:[<>]=?|[=!]=) [1-9]\d*")
    files = (file for folder in PRODUCT for file in (ROOT / folder).rglob("*.py") if file != LEVELS_FILE)
    found = [f"{file.relative_to(ROOT)}: {match}" for file in files for match in pattern.findall(file.read_text())]
    assert not found, "use the name of the feature, and add it to levels.py if it is new"
