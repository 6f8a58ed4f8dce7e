"""A run of each probe of ``loadtests.features`` on tiny inputs."""

from __future__ import annotations

import sys

import pytest

from loadtests.features.__main__ import PROBES, main
from tests.support.optional import needs
from tests.system.languages.scenario import php_curl

PROGRAMS = {"command": ["curl"], "go": ["go"], "java": ["javac"], "node": ["node"], "ruby": ["ruby"]}
NEEDS = {name: needs(*programs) for name, programs in PROGRAMS.items()} | {"php": needs("php", php_curl)}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
@pytest.mark.parametrize("name", [pytest.param(name, marks=NEEDS.get(name, ())) for name in PROBES])
def test_quick_run_of_a_probe_prints_its_rows(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    main(["--quick", "--groups", "2", name])
    assert "| CPU ms " in capsys.readouterr().out


def test_unknown_probe_is_refused_with_the_known_names(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["job"])
    assert ", jobs, " in capsys.readouterr().err
