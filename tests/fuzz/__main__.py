"""Runs libFuzzer over every codec (``python -m tests.fuzz``), using https://github.com/google/atheris.

The first byte of an input selects the target. Options are passed on to libFuzzer; ``-runs=N`` or ``-max_total_time=S``
limits the run. An input that crashes a target is saved to a file that the output names. Pass that file as the argument
to replay it.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import atheris

from tests.support.sources import PACKAGE_FOLDERS

READERS = (
    "holdfast_common.protocol", "holdfast_shard.machine", "holdfast_shard.raft.messages",
    "holdfast_shard.raft.recovery", "holdfast_shard.raft.segments", "holdfast_shard.raft.snapshots",
    "holdfast_shard.node.serving.service",
    "holdfast_router.grpc.admin_translation", "holdfast_router.grpc.translation", "holdfast_router.http.request",
    "holdfast_router.operations.signed_text", "holdfast_router.resp", "holdfast_shard.backup",
    "holdfast_cli.commands._tenant_file", "holdfast_common.servers.proxies", "holdfast_shard.recorder",
)  # fmt: skip
"""The modules to instrument. Instrumenting every imported module would take longer than a short run."""


def others() -> list[str]:
    """Return the names of the modules that are not instrumented."""
    paths = [path.relative_to(folder.parent) for folder in PACKAGE_FOLDERS for path in folder.rglob("*.py")]
    names = [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths]
    assert all(any(name.startswith(reader) for name in names) for reader in READERS), "one has another name by now"
    return [name for name in names if not name.startswith(READERS)]


with atheris.instrument_imports(include=[folder.name for folder in PACKAGE_FOLDERS], exclude=others()):
    from tests.fuzz.seeds import seeds
    from tests.fuzz.targets import TARGETS

NAMES = list(TARGETS)
LENGTH_MAX = 16_384
"""The longest input. libFuzzer would cut off longer seeds, such as a snapshot with its table of slots."""
SHARE_MAX = 0.2
"""The largest fraction of the time that one target gets."""
REPORT_EVERY_S = 60.0


class Shares:
    """Shares the time among the targets. Some are a thousand times slower than others, and would take nearly all."""

    def __init__(self) -> None:
        self._inputs = Counter(dict.fromkeys(NAMES, 0))
        self._spent_s = dict.fromkeys(NAMES, 0.0)
        self._began = self._reported = time.monotonic()
        self.seeds: set[bytes] = set()
        """The inputs that are never skipped."""

    def run(self, data: bytes) -> None:
        """Pass the input to its target, unless that has already had its share."""
        if not data:
            return
        name, began = NAMES[data[0] % len(NAMES)], time.monotonic()
        if self._spent_s[name] > SHARE_MAX * (began - self._began) and data not in self.seeds:
            return
        TARGETS[name](data[1:])
        self._inputs[name] += 1
        self._spent_s[name] += time.monotonic() - began
        if began - self._reported >= REPORT_EVERY_S:  # libFuzzer ends the process without returning.
            self._reported = began
            counts = ", ".join(f"{each} {count}" for each, count in self._inputs.items())
            print(f"inputs after {began - self._began:.0f} s: {counts}", file=sys.stderr, flush=True)


def main() -> None:
    options = [f"-max_len={LENGTH_MAX}", "-timeout=10", "-rss_limit_mb=1024", *sys.argv[1:]]
    shares = Shares()
    with tempfile.TemporaryDirectory(prefix="holdfast-fuzz-") as corpus:
        for name, examples in seeds().items():
            for number, example in enumerate(examples):
                seed = bytes([NAMES.index(name)]) + example
                assert len(seed) <= LENGTH_MAX, f"a seed of {name} is too long"
                shares.seeds.add(seed)
                (Path(corpus) / f"{name}-{number}").write_bytes(seed)
        given = [option for option in options if not option.startswith("-")]
        shares.seeds.update(Path(each).read_bytes() for each in given if Path(each).is_file())
        atheris.Setup([sys.argv[0], *options, *([] if given else [corpus])], shares.run)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
