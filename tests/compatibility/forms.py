"""Reduces a test function to its form. Two tests with the same form check the same thing, wherever their files are."""

from __future__ import annotations

import ast
import copy
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from functools import cache
from pathlib import PurePosixPath
from typing import NamedTuple

Files = dict[str, bytes]
"""The tests and the manual of a release or of the checkout, by path."""

MARK = re.compile(r"pytest\.mark\.|needs(_\w+)?\b")
EFFECTIVE_MARK = re.compile(r"\b(parametrize|usefixtures|filterwarnings|asyncio|timeout|soak|skip|skipif|xfail)\b")
"""The marks that change a test, or keep CI from running it. All others only decide which suite runs it."""
PAGE_NAME = re.compile(r"""([\w*.-]*\.md)["']""")
EVERY_TEST = "pytestmark"
"""The name under which a module keeps all that applies to each of its tests."""


class Definition(NamedTuple):
    code: str
    names: frozenset[str] = frozenset()
    """The names that the code may use. Strings count, because they can request fixtures."""
    imported: tuple[str, str] | None = None
    """The module's path and the original name, for an import from ``tests``."""


def is_test_file(path: str) -> bool:
    return path.endswith(".py") and path.rpartition("/")[2].startswith("test_")


def forms_in(files: Files, path: str) -> Iterator[tuple[str, frozenset[object]]]:
    """Yield the node id and the form of each test function in a file."""
    folders = PurePosixPath(path).parents[:-2]  # The fixtures in tests/conftest.py are the same for every file.
    conftests = [each for folder in folders if (each := f"{folder}/conftest.py") in files]
    for name, found in definitions(path, files[path]).items():
        is_module = any(each.imported and f"{each.imported[0]}/{name}.py" in files for each in found)
        if name.rpartition("::")[2].startswith("test") and not is_module:
            yield f"{path}::{name}", _form(files, path, name, conftests)


def _form(files: Files, path: str, test: str, conftests: list[str]) -> frozenset[object]:
    """Return the code that a test uses in test files, the origins of its other fixtures, and the pages it names."""
    form, pages, seen = set(), set(), set()
    waiting = [(path, test), *((file, EVERY_TEST) for file in (path, *conftests))]
    while waiting:
        file, name = place = waiting.pop()
        if place in seen:
            continue
        seen.add(place)
        for code, names, imported in definitions(file, files[file]).get(name, ()):
            pages |= _page_names(code)
            if imported:
                module, original = imported
                form.add((name, original))
                if is_test_file(f"{module}.py") and f"{module}.py" in files:
                    waiting.append((f"{module}.py", original))
                for helper in (f"{module}.py", f"{module}/{original}.py"):
                    if helper in files and is_test_file(helper) and helper != f"{module}.py":
                        waiting += [(helper, each) for each in definitions(helper, files[helper])]
                    elif helper in files and not is_test_file(helper):
                        pages |= _page_names(files[helper].decode())
            elif file not in conftests:
                form.add(code)
            elif name == EVERY_TEST:
                form.add(file)
            # A fixture can request one that the test's file overrides.
            for scope in dict.fromkeys((file, path, *conftests)):
                used = names & definitions(scope, files[scope]).keys()
                waiting += [(scope, each) for each in used]
                if scope in conftests and file not in conftests:
                    form |= {(scope, each) for each in used if _is_fixture(files, scope, each)}
    if pages:
        patterns = ["docs/examples/*", *(f"*{name}" for name in pages)]
        form |= {text for page, text in files.items() if any(fnmatch(page, pattern) for pattern in patterns)}
    return frozenset(form)


def _is_fixture(files: Files, path: str, name: str) -> bool:
    return any("fixture" in each.code.partition("def ")[0] for each in definitions(path, files[path])[name])


@cache
def _page_names(code: str) -> frozenset[str]:
    return frozenset(PAGE_NAME.findall(code) or ["*.md"] * bool(re.search(r"""["']docs["']""", code)))


@cache
def definitions(path: str, source: bytes) -> dict[str, list[Definition]]:
    """Return a module's definitions by the name that they bind. A test method has the name ``Class::method``."""
    folders = PurePosixPath(path).parents
    text = source.decode().replace(f"Path(__file__).parents[{len(folders) - 1}]", "ROOT")
    lines, found = text.split("\n"), defaultdict(list)
    for node in ast.parse(text, path).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                found[alias.asname or alias.name.partition(".")[0]] += _imported(node, alias, folders)
        elif isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
            methods = [each for each in node.body if getattr(each, "name", "").startswith("test")]
            found[node.name] += _described(ast.unparse(node))
            for method in methods:
                alone = copy.copy(node)
                alone.body = [each for each in node.body if each is method or each not in methods]
                found[f"{node.name}::{method.name}"] += _described(ast.unparse(alone))
        else:
            first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
            for name in _bound_names(node):
                found[name] += _described("\n".join(lines[first - 1 : node.end_lineno]))
    found.pop("ROOT", None)  # Its definition depends on the file's depth.
    return dict(found)


def _imported(
    node: ast.Import | ast.ImportFrom, alias: ast.alias, folders: Sequence[PurePosixPath]
) -> list[Definition]:
    module = (getattr(node, "module", None) or "").replace(".", "/")
    if level := getattr(node, "level", 0):
        module = str(folders[level - 1] / module)
    if module.partition("/")[0] == "tests":
        return [Definition("", imported=(module, alias.name))]
    # tests/system/released checks that the product keeps its module paths, but an alias could hide a new name.
    return [Definition(ast.unparse(alias))] if alias.asname else []


def _bound_names(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        options = {each.arg: each.value for call in node.decorator_list for each in getattr(call, "keywords", ())}
        applies_to_all = "autouse" in options or node.name.startswith("pytest_")
        return [getattr(options.get("name"), "value", node.name), *[EVERY_TEST] * applies_to_all]
    targets = getattr(node, "targets", [node.target] if isinstance(node, ast.AnnAssign | ast.AugAssign) else [])
    names = [each for target in targets for each in ast.walk(target) if isinstance(each, ast.Name)]
    return [each.id for each in names if isinstance(each.ctx, ast.Store)] or [EVERY_TEST]


@cache
def _described(statement: str) -> list[Definition]:
    tree = _Normaliser().visit(ast.parse(statement))
    words = (getattr(node, field, None) for node in ast.walk(tree) for field in ("id", "arg", "value"))
    names = frozenset(word for word in words if isinstance(word, str) and word != EVERY_TEST)
    return [Definition(ast.unparse(tree), names)] if tree.body else []


class _Normaliser(ast.NodeTransformer):
    """Removes docstrings, the marks that only select tests, and the paths of imported helpers."""

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        return None if isinstance(node.value, ast.Constant) else self.generic_visit(node)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST | None:
        return None if node.level or node.module.partition(".")[0] == "tests" else node

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> ast.AST:
        node.decorator_list = _other_marks(ast.List(node.decorator_list)).elts
        return self.generic_visit(node)

    visit_AsyncFunctionDef = visit_ClassDef = visit_FunctionDef  # noqa: N815 - the base class dispatches by these names

    def visit_Assign(self, node: ast.Assign) -> ast.AST | None:
        if ast.unparse(node.targets[0]) == "pytestmark":
            node.value = _other_marks(node.value)
            if not node.value.elts:
                return None
        return self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if getattr(node.func, "attr", None) != "param":
            return node
        for keyword in node.keywords:
            if keyword.arg == "marks":
                keyword.value = _other_marks(keyword.value)
        node.keywords = [each for each in node.keywords if each.arg != "marks" or each.value.elts]
        if node.keywords:
            return node
        return node.args[0] if len(node.args) == 1 else ast.Tuple(node.args)


def _other_marks(marks: ast.expr) -> ast.List:
    listed = marks.elts if isinstance(marks, ast.List | ast.Tuple) else [marks]
    return ast.List([mark for mark in listed if not _only_selects(ast.unparse(mark))])


def _only_selects(mark: str) -> bool:
    return bool(MARK.match(mark)) and not EFFECTIVE_MARK.search(mark)
