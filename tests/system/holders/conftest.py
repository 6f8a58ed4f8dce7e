"""A scenario runs once for all selected ways to hold a lock, when the first of their tests needs the result."""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from shutil import which

import pytest

from .play import play
from .scenarios import Scenario
from .ways import Way

# The agent runs only on Linux.
collect_ignore = [] if sys.platform == "linux" else ["test_contract.py", "test_real_proxies.py"]


@contextlib.contextmanager
def _alone(path: Path) -> Iterator[None]:
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.fixture(autouse=True)
def _quiet_clients(caplog: pytest.LogCaptureFixture) -> None:
    """Silence the rivals' logs of lost connections, which would bury the timeline of a failure."""
    caplog.set_level(logging.ERROR, "holdfast")


@pytest.fixture(scope="session")
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder through which xdist workers share results and builds."""
    own = tmp_path_factory.getbasetemp()
    shared = (own.parent if hasattr(request.config, "workerinput") else own) / "holders"
    shared.mkdir(exist_ok=True)
    return shared


@pytest.fixture(scope="session")
def build(shared: Path) -> Callable[[list[Way]], Path]:
    """Return a function that compiles the programs of some ways, and returns their folder."""

    def build(ways: list[Way]) -> Path:
        with _alone(shared / "build.lock"):
            for way in ways:
                if way.build is not None and not (shared / f"{way.id}.built").exists():
                    way.build(shared)
                    (shared / f"{way.id}.built").touch()
        return shared

    return build


@pytest.fixture(scope="session")
def failure_of(request: pytest.FixtureRequest, shared: Path, build: Callable[[list[Way]], Path]) -> Callable[..., str]:
    """Return a function that gives a combination's failure."""
    items = [item for item in request.session.items if "failure_of" in item.fixturenames]
    selected = [(item.callspec.params["scenario"], item.callspec.params["way"]) for item in items]

    def find(scenario: Scenario, way: Way) -> str:
        results = shared / f"{scenario.id}.json"
        with _alone(results.with_suffix(".lock")):
            if not results.exists():
                ways = [other for played, other in selected if played is scenario and all(map(which, other.needs))]
                # If it breaks, the other tests of the scenario fail at once instead of playing it again.
                results.write_text(json.dumps({other.id: f"see the test of {way.id}" for other in ways}))
                results.write_text(json.dumps(play(scenario, ways, build(ways))))
            return json.loads(results.read_text())[way.id]

    return find
