"""Tests that the PySyncObj 0.3.17 internals on which the engine depends are still as they were audited."""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import re
import socket
from pathlib import Path

import pysyncobj
import pytest
from pysyncobj import SyncObj, syncobj

from holdfast_shard import raft
from holdfast_shard.raft import UnsupportedEngine, engine
from tests.shard.raft.cluster import Cluster

PACKAGE = Path(inspect.getfile(raft)).parent
MODULES = {module.name: (PACKAGE / f"{module.name}.py").read_text() for module in pkgutil.iter_modules([str(PACKAGE)])}
LIBRARY = inspect.getsource(syncobj)


def test_socket_inet_ntop_is_restored_after_library_import() -> None:
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"


def test_unsupported_library_version_is_rejected() -> None:
    engine.require_supported()
    for version in ("0.3.16", "0.3.18", "0.4.0"):
        with pytest.raises(UnsupportedEngine, match=version):
            engine.require_supported(version)


@pytest.mark.parametrize("name", [*engine.OVERRIDDEN, *engine.ANSWERED_BY_THE_LOG, *engine.USED_METHODS])
def test_library_has_each_method_that_engine_uses(name: str) -> None:
    assert callable(getattr(SyncObj, name))


@pytest.mark.parametrize("name", engine.USED_ATTRIBUTES)
def test_library_sets_each_attribute_that_engine_uses(name: str) -> None:
    node = Cluster(1).nodes[1].host.replicas[1].engine
    assert hasattr(node, name)
    assert "self." + name.removeprefix("_SyncObj") in inspect.getsource(SyncObj)


@pytest.mark.parametrize("name", engine.GLOBALS)
def test_library_looks_up_the_globals_that_the_engine_replaces_at_run_time(name: str) -> None:
    assert hasattr(syncobj, name)
    assert re.search(rf"\b{name}\(", LIBRARY)


@pytest.mark.parametrize("name", [*engine.OVERRIDDEN, *engine.ANSWERED_BY_THE_LOG])
def test_engine_defines_each_listed_override(name: str) -> None:
    assert name in vars(engine.Engine)


@pytest.mark.parametrize("name", sorted(MODULES))
def test_every_name_that_the_engine_claims_to_replace_exists_in_the_library(name: str) -> None:
    module = importlib.import_module(f"holdfast_shard.raft.{name}")
    for replaced in getattr(module, "REPLACES", ()):
        plain = replaced.removeprefix("_SyncObj")
        assert hasattr(syncobj, plain) or plain in LIBRARY, f"{name} replaces {replaced}, which does not exist"


def test_only_engine_uses_mangled_library_names() -> None:
    listed = {*engine.OVERRIDDEN, *engine.ANSWERED_BY_THE_LOG, *engine.USED_METHODS, *engine.USED_ATTRIBUTES}
    for name, source in MODULES.items():
        tree = ast.parse(source)
        used = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
        defined = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)}
        mangled = {n for n in used | defined if n.startswith("_SyncObj")}
        assert mangled <= (listed if name == "engine" else set()), name


def test_only_engine_imports_library() -> None:
    importers = {name for name, source in MODULES.items() if re.search(r"^(from|import) pysyncobj", source, re.M)}
    assert importers == {"engine"}


def test_library_creates_no_poller_pipe_or_thread() -> None:
    replica = Cluster(1).nodes[1].host.replicas[1]
    assert isinstance(replica.engine._poller, engine._NoPoller)
    assert not hasattr(replica.engine, "_SyncObj__pipeNotifier")
    assert replica.engine._SyncObj__thread is None
    assert pysyncobj.VERSION == engine.SUPPORTED if hasattr(pysyncobj, "VERSION") else True
