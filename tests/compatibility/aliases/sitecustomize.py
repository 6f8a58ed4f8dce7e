"""Restores the private names that the tests of a release use, in pytest and in every process that a test starts.

Python imports this module at its start, because its folder is on ``PYTHONPATH``. It imports nothing of Holdfast: an
import hook adds the names of ``private_names.toml`` to each module when the program imports it.
"""

from __future__ import annotations

import functools
import sys
import tomllib
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType

RENAMED = tomllib.loads(Path(__file__).resolve().with_name("private_names.toml").read_text())
REMOVED = {"holdfast_router.sdk.connection": {"EARLY_MAX": 16, "EARLY_RETRIES_MAX": 16}}
"""Constants that a test file imports. The tests that depend on one are listed in ``expected_failures.toml``."""
MOVED_CONTENTS = {
    "holdfast_router.operations.sessions": "holdfast_router.operations.sessions.service",
    "holdfast.core.agent": "holdfast.core.agent.client",
    "holdfast._client.base_lock": "holdfast._client.grant",
    "holdfast.core.base_channel": "holdfast.core.send_window",
    "holdfast.cli": "holdfast_cli",
    "holdfast._client.released_names": "holdfast._client.connecting",
}
"""The modules whose private contents another module has taken over."""

_done = set()
_unpatched = {}


def resolve(module, name):
    """Return what ``module`` had under ``name`` in a release."""
    if target := RENAMED.get(module, {}).get(name):
        new_module, _, new_name = target.rpartition(".")
        return getattr(import_module(new_module or module), new_name)
    path, old_paths = f"{module}.{name}", sys.modules.get("holdfast_common.old_paths")
    if old_paths and old_paths.current_path(path) != path:
        return import_module(path)
    if module in MOVED_CONTENTS and not name.startswith("__"):
        return getattr(import_module(MOVED_CONTENTS[module]), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class ModuleWithMovedContents(ModuleType):
    """Applies a test's patch where the code reads the name today."""

    def __setattr__(self, name, value):
        if not name.startswith("__") and not isinstance(value, ModuleType):
            target = import_module(MOVED_CONTENTS[self.__name__])
            _unpatched.setdefault((self, name), getattr(target, name))
            setattr(target, name, value)
        super().__setattr__(name, value)

    def __delattr__(self, name):
        """Undo a patch. pytest deletes an attribute that was not in the module's own dictionary."""
        if (self, name) in _unpatched:
            setattr(import_module(MOVED_CONTENTS[self.__name__]), name, _unpatched.pop((self, name)))
        super().__delattr__(name)


class Member:
    def __init__(self, name):
        self._name = name

    def __get__(self, instance, owner):
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance, value):
        setattr(instance, self._name, value)


def forward_keyword(function, old, new):
    @functools.wraps(function)
    def forward(*arguments, **keywords):
        if old in keywords:
            keywords[new] = keywords.pop(old)
        return function(*arguments, **keywords)

    return forward


def add_names(module):
    """Add the old names. Raise ``AttributeError`` and add none if the module has yet to define one of their owners."""
    members, keywords = [], []
    for old, new in RENAMED.get(module.__name__, {}).items():
        path, _, keyword = old.removesuffix("=)").partition("(")
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        if keyword:
            getattr(owner, name)
            keywords.append((owner, name, keyword, new))
        elif class_name:
            members.append((owner, name, new))
    for owner, name, new in members:
        setattr(owner, name, Member(new))
    for owner, name, keyword, new in keywords:
        setattr(owner, name, forward_keyword(getattr(owner, name), keyword, new))
    vars(module).update(REMOVED.get(module.__name__, {}))
    vars(module).setdefault("__getattr__", functools.partial(resolve, module.__name__))
    if module.__name__ in MOVED_CONTENTS:
        module.__class__ = ModuleWithMovedContents


class Loader:
    """Loads a module with its own loader, and then adds its old names."""

    def __init__(self, loader):
        self._loader = loader

    def __getattr__(self, name):
        return getattr(self._loader, name)

    def exec_module(self, module):
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        # Check the other modules too, because compiled modules import each other without consulting any finder.
        for name in {module.__name__, *(RENAMED.keys() & sys.modules.keys())} - _done:
            with suppress(AttributeError):
                add_names(sys.modules[name])
                _done.add(name)


class Finder:
    def find_spec(self, fullname, path, target=None):
        if not fullname.startswith("holdfast"):
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(fullname, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None and spec.loader is not None:
                spec.loader = Loader(spec.loader)
                return spec
        return None


sys.meta_path.insert(0, Finder())
