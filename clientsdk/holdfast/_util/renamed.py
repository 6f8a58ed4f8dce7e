"""An import hook that keeps the names of earlier releases working. ``released_names`` lists them."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from .extensions import PACKAGES
from .released_names import RENAMED, RENAMED_IN_MODULE

# ``from holdfast.wire import exempt`` looks up ``exempt`` under the package's current name.
for _old, _new in tuple(RENAMED.items()):
    _package, _, _name = _old.rpartition(".")
    if _package in RENAMED:
        RENAMED.setdefault(f"{RENAMED[_package]}.{_name}", _new)

_pending: Final = {*RENAMED_IN_MODULE, *(path.rpartition(".")[0] for path in RENAMED)}
"""The modules whose old names have not been added yet."""


def resolve_old_name(module: str, name: str) -> object:
    """Return the submodule, class, function or constant that ``module`` had under ``name`` in an earlier release."""
    if f"{module}.{name}" in RENAMED:
        return import_module(f"{module}.{name}")
    target = RENAMED_IN_MODULE.get(module, {}).get(name)
    if target is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    new_module, _, new_name = target.rpartition(".")
    return getattr(import_module(new_module or module), new_name)


class _ForwardedMember:
    """The old name of a method or property."""

    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def __get__(self, instance: object, owner: type) -> object:
        return getattr(owner if instance is None else instance, self._new_name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._new_name, value)


def _forward_keyword(function: Callable[..., object], old: str, new: str) -> Callable[..., object]:
    @functools.wraps(function)
    def forward(*arguments: object, **keywords: object) -> object:
        if old in keywords:
            keywords[new] = keywords.pop(old)
        return function(*arguments, **keywords)

    return forward


def _add_old_names(module: ModuleType) -> None:
    """Add the old names. Raise ``AttributeError`` and add none if the module has yet to define one of their owners."""
    members, keywords = [], []
    for old, new in RENAMED_IN_MODULE.get(module.__name__, {}).items():
        path, _, keyword = old.removesuffix("=)").partition("(")
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        if keyword:
            getattr(owner, name)
            keywords.append((owner, name, keyword, new))
        elif class_name:
            members.append((owner, name, new))
    for owner, name, new in members:
        setattr(owner, name, _ForwardedMember(new))
    for owner, name, keyword, new in keywords:
        setattr(owner, name, _forward_keyword(getattr(owner, name), keyword, new))
    vars(module).setdefault("__getattr__", functools.partial(resolve_old_name, module.__name__))


class _OldNamesLoader(Loader):
    """Loads a module with its own loader, and then adds its old names."""

    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        # Check the other modules too, because compiled modules import each other without consulting any finder.
        for name in _pending & sys.modules.keys():
            with suppress(AttributeError):
                _add_old_names(sys.modules[name])
                _pending.discard(name)


class _OldPathLoader(Loader):
    """Resolves an old module path to the same module object as its current path."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        assert spec.origin is not None
        module = import_module(spec.origin)
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's own spec, which the import system has just replaced with that of the old name."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] not in PACKAGES:
            return None
        package = fullname
        while package and package not in RENAMED:
            package = package.rpartition(".")[0]
        if package:
            return ModuleSpec(fullname, _OldPathLoader(), origin=RENAMED[package] + fullname.removeprefix(package))
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(fullname, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None and spec.loader is not None:
                spec.loader = _OldNamesLoader(spec.loader)
                return spec
        return None


# Insert this finder first. Other finders would load a module of a renamed package again under its old name.
sys.meta_path.insert(0, _Finder())
