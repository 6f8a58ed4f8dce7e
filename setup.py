"""Compile the hot modules with mypyc (docs/internals/adr/0007-compiled-machine.md).

The wheel always contains the source files. Without a C compiler, it contains nothing else.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import tempfile
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

COMPILED = {
    # core/call is not compiled, because interpreted classes of the router and the agent inherit from it.
    "clientsdk/holdfast": """
        core/channel core/client core/clocks core/delegated core/lease core/lock core/refusals core/runtime core/session
        core/batch core/claim core/confirmations core/grant core/read_channel core/watch _util/sampling protocol/names
        agent/connection agent/core agent/gathering agent/idle agent/key_client agent/locks agent/quiet protocol/stream
    """,
    "shard/holdfast_shard": """
        node/engine_loop node/listener node/peers node/requests node/service
        raft/append_file raft/elections raft/host raft/journal raft/links raft/log raft/member
        raft/replica raft/replication raft/segments raft/settings
        machine/base machine/lock_machine machine/meta
        machine/account machine/acquire machine/backlog machine/claims machine/client_table machine/dispatch
        machine/expiry machine/lease_table machine/leases machine/lock_table machine/name_index machine/release
        machine/responses machine/row_table machine/rows machine/sorted_keys machine/timers machine/tree
        machine/work
    """,
    "router/holdfast_router": """
        admission/limiter admission/priority
        dispatch/group dispatch/groups dispatch/pacing dispatch/queues dispatch/records
        sdk/connection sdk/requests
    """,
}
"""The modules to compile, by package. They were chosen by profiling (docs/reference/benchmarks.md)."""

# Build outside the checkout, so that a later wheel cannot pick up output from older source files.
SCRATCH = tempfile.mkdtemp(prefix="holdfast-build-")
atexit.register(shutil.rmtree, SCRATCH, ignore_errors=True)


def extensions() -> list[Extension]:
    from mypyc.build import mypycify  # noqa: PLC0415 - installed only for CPython

    os.environ["MYPYPATH"] = os.pathsep.join(str(Path(package).parent) for package in COMPILED)
    # `make check` checks the types. Here they only guide the code generator.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={os.devnull}"]
    compiled = [
        extension
        for package, modules in COMPILED.items()
        for extension in mypycify(
            [*options, *(f"{package}/{module}.py" for module in modules.split())],
            opt_level="2",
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


def give_up(error: BaseException) -> None:
    print(f"holdfast: not compiled, the pure Python modules will be used: {error}", file=sys.stderr)


class AllOrNone(build_ext):
    """Build all extensions or none: a package's compiled modules share one library and cannot work without it."""

    def run(self) -> None:
        self.parallel = os.cpu_count()
        try:
            super().run()
        except Exception as error:  # noqa: BLE001 - compilers and linkers raise many kinds of errors
            give_up(error)
            for extension in self.extensions:
                Path(self.get_ext_fullpath(extension.name)).unlink(missing_ok=True)
            self.extensions = self.distribution.ext_modules = []


class Wheel(bdist_wheel):
    def run(self) -> None:
        self.run_command("build")
        self.root_is_pure = not self.distribution.ext_modules  # an uncompiled wheel works with any Python
        super().run()


made: list[Extension] = []
# Compile only for a wheel. Metadata does not need it, and an editable install must run the current source files.
if "bdist_wheel" in sys.argv and not os.environ.get("HOLDFAST_PURE_PYTHON"):
    try:
        made = extensions()
    except (Exception, SystemExit) as error:  # noqa: BLE001 - any failure of mypyc means an uncompiled wheel
        give_up(error)
setup(
    ext_modules=made,
    cmdclass={"build_ext": AllOrNone, "bdist_wheel": Wheel},
    options={"build": {"build_base": SCRATCH}},
)
