"""Tests that no input crashes a decoder, and that decoded values survive a round trip."""

from __future__ import annotations

import resource
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.seeds import seeds, vectors
from tests.fuzz.targets import TARGETS
from tests.support.optional import module, needs
from tests.support.sampling import mostly_long

ROOT = Path(__file__).parents[2]
SEEDS = seeds()
EXAMPLES = [example for examples in SEEDS.values() for example in examples]
HOSTILE = {
    "array": b"\xdd\xff\xff\xff\xff",
    "map": b"\xdf\xff\xff\xff\xff",
    "text": b"\xdb\xff\xff\xff\xff",
    "bytes": b"\xc6\xff\xff\xff\xff",
    "extension": b"\xc9\xff\xff\xff\xff\x01",
    "nested": b"\x91" * 2000,
    "keyed by itself": b"\x81" * 2000,
}

MORE_BYTES = 32 << 20


def test_every_fuzz_target_has_seed_input() -> None:
    assert set(SEEDS) | {"answer_list", "raw_list"} == set(TARGETS)
    assert len(vectors()) == 6


@pytest.mark.parametrize("name", list(TARGETS))
def test_fuzz_target_handles_valid_examples(name: str) -> None:
    for example in EXAMPLES:
        TARGETS[name](example)


@pytest.mark.long
@pytest.mark.parametrize("name", list(TARGETS))
@settings(max_examples=20, deadline=None)
@given(data=st.data())
def test_fuzz_target_handles_random_and_mutated_input(name: str, data: st.DataObject) -> None:
    TARGETS[name](data.draw(st.binary(max_size=100)))
    good = bytearray(data.draw(st.sampled_from(SEEDS.get(name, EXAMPLES))))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(good)))
        good[at : at + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))
    TARGETS[name](bytes(good))


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the limit is not kept")
@pytest.mark.parametrize("name", list(TARGETS))
@pytest.mark.parametrize("what", mostly_long(list(HOSTILE)))
def test_oversized_length_field_causes_no_large_allocation(name: str, what: str) -> None:
    """A large allocation raises ``MemoryError`` under the limit. Tracing the allocations would take much longer."""
    good = SEEDS.get(name, EXAMPLES)[0]
    before = resource.getrlimit(resource.RLIMIT_AS)
    taken = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (taken + MORE_BYTES, before[1]))
    try:
        for at in range(min(len(good), 40)):
            TARGETS[name](good[:at] + HOSTILE[what])
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the limit is not kept")
def test_memory_limit_detects_large_allocation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TARGETS, "greedy", lambda data: bytearray(1 << 30) and None)
    with pytest.raises(MemoryError):
        test_oversized_length_field_causes_no_large_allocation("greedy", "array")


@pytest.mark.timeout(300)
@needs(module("atheris"))
def test_short_fuzzer_run_finds_no_crash() -> None:
    command = [sys.executable, "-m", "tests.fuzz", "-runs=1000", "-seed=1"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-4000:]
