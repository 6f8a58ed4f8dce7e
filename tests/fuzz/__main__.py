"""Runs libFuzzer over every codec (``python -m tests.fuzz``), using https://github.com/google/atheris.

The first byte of an input selects the target. Options are passed on to libFuzzer; ``-runs=N`` or ``-max_total_time=S``
limits the run. An input that crashes a target is saved to a file that the output names. Pass that file as the argument
to replay it.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import atheris

ROOT = Path(__file__).parents[2]
SOURCES = {"holdfast": "clientsdk", "holdfast_shard": "shard", "holdfast_router": "router"}
READERS = (
    "holdfast.protocol", "holdfast_shard.machine", "holdfast_shard.raft.messages", "holdfast_shard.raft.recovery",
    "holdfast_shard.raft.segments", "holdfast_shard.raft.snapshots", "holdfast_shard.node.service",
    "holdfast_router.grpc.admin_translation", "holdfast_router.grpc.translation", "holdfast_router.http.request",
    "holdfast_router.operations.signed_text", "holdfast_router.resp.lua",
)  # fmt: skip
"""The modules to instrument. Instrumenting every imported module would take longer than a short run."""


def others() -> list[str]:
    """Return the names of the modules that are not instrumented."""
    paths = [path.relative_to(ROOT / folder) for folder in SOURCES.values() for path in (ROOT / folder).rglob("*.py")]
    names = [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths]
    assert all(any(name.startswith(reader) for name in names) for reader in READERS), "one has another name by now"
    return [name for name in names if not name.startswith(READERS)]


with atheris.instrument_imports(include=list(SOURCES), exclude=others()):
    from tests.fuzz.seeds import seeds
    from tests.fuzz.targets import TARGETS

NAMES = list(TARGETS)


def one(data: bytes) -> None:
    if data:
        TARGETS[NAMES[data[0] % len(NAMES)]](data[1:])


def main() -> None:
    options = ["-max_len=4096", "-timeout=10", "-rss_limit_mb=1024", *sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix="holdfast-fuzz-") as corpus:
        for name, examples in seeds().items():
            for number, example in enumerate(examples):
                (Path(corpus) / f"{name}-{number}").write_bytes(bytes([NAMES.index(name)]) + example)
        given = [option for option in options if not option.startswith("-")]
        atheris.Setup([sys.argv[0], *options, *([] if given else [corpus])], one)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
