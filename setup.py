"""Compile the hot modules with mypyc if ``HOLDFAST_COMPILE=1`` is set (docs/internals/adr/0007-compiled-machine.md).

The wheel always contains the source files. By default it contains nothing else, and takes seconds to build.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from pathlib import Path

from setuptools import Extension, setup

COMPILED = {
    # core/call is not compiled, because interpreted classes of the router and the agent inherit from it.
    "clientsdk/holdfast": """
        core/channel core/client core/clocks core/delegated core/lease core/lock core/refusals core/runtime core/session
        core/batch core/claim core/confirmations core/grant core/read_channel core/watch _util/sampling protocol/names
        agent/connection agent/core agent/gathering agent/idle agent/key_client agent/locks agent/quiet protocol/stream
        protocol/_distance
    """,
    "shard/holdfast_shard": """
        node/engine_loop node/listener node/peers node/requests node/service
        raft/append_file raft/bulk_window raft/elections raft/host raft/journal raft/links raft/log raft/member
        raft/replica raft/replication raft/segments raft/settings
        machine/base machine/lock_machine machine/meta
        machine/account machine/acquire machine/backlog machine/claims machine/client_table machine/dispatch
        machine/expiry machine/lease_table machine/leases machine/lock_table machine/name_index machine/release
        machine/responses machine/row_table machine/rows machine/sorted_keys machine/timers machine/tree
        machine/keys machine/work
    """,
    "router/holdfast_router": """
        admission/limiter admission/priority
        dispatch/group dispatch/groups dispatch/pacing dispatch/queues dispatch/records
        resp/arguments resp/commands resp/lua resp/lua_library resp/lua_parser resp/lua_values resp/names resp/protocol
        resp/scripts sdk/connection sdk/requests
    """,
}
"""The modules to compile, by package. They were chosen by profiling (docs/reference/benchmarks.md)."""
COMPILER = ["mypy==2.4.1", "msgspec>=0.18.5"]
"""The packages that pip installs for a compiled build. mypyc is part of mypy, and needs msgspec's types."""

# Build outside the checkout, so that a later wheel cannot pick up output from older source files.
SCRATCH = tempfile.mkdtemp(prefix="holdfast-build-")
atexit.register(shutil.rmtree, SCRATCH, ignore_errors=True)


def extensions() -> list[Extension]:
    from mypyc.build import mypycify  # noqa: PLC0415 - installed only for a compiled build

    os.environ["MYPYPATH"] = os.pathsep.join(str(Path(package).parent) for package in COMPILED)
    # `make check` checks the types. Here they only guide the code generator.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={os.devnull}"]
    compiled = [
        extension
        for package, modules in COMPILED.items()
        for extension in mypycify(
            [*options, *(f"{package}/{module}.py" for module in modules.split())],
            opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"),  # 0 builds much sooner, for tests.
            debug_level="0",
            target_dir=f"{SCRATCH}/{Path(package).name}",
            group_name=Path(package).name,
        )
    ]
    if sys.platform == "linux":
        # Call functions directly, instead of through the procedure linkage table.
        for extension in compiled:
            extension.extra_compile_args = [*extension.extra_compile_args, "-fno-plt"]
            extension.extra_link_args = [*extension.extra_link_args, "-Wl,-Bsymbolic-functions"]
    return compiled


def is_set(name: str) -> bool:
    return os.environ.get(name, "").strip().lower() not in ("", "0", "false", "no", "off")


compiling = is_set("HOLDFAST_COMPILE") and not is_set("HOLDFAST_PURE_PYTHON")
setup(
    # Compile only for a wheel. Metadata does not need it, and an editable install must run the current source files.
    ext_modules=extensions() if compiling and "bdist_wheel" in sys.argv else [],
    setup_requires=COMPILER if compiling else [],
    options={"build": {"build_base": SCRATCH}, "build_ext": {"parallel": os.cpu_count()}},
)
