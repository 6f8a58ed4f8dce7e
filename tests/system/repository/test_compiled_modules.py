"""No compiled module suspends while it handles an exception.

The coroutines that mypyc compiles share the thread's current exception. After an ``await`` in a handler, a bare
``raise`` can therefore raise the error of another tenant's request, or crash the process. mypyc gives no warning.
"""

import ast

import pytest

from tests.support.sources import ROOT

SUSPENDING = (ast.Await, ast.Yield, ast.YieldFrom, ast.AsyncWith, ast.AsyncFor)


def suspending_lines(source):
    statements = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try | ast.TryStar)]
    nodes = [node for each in statements for part in (*each.handlers, *each.finalbody) for node in ast.walk(part)]
    loops = [node.iter for node in nodes if isinstance(node, ast.comprehension) and node.is_async]
    return {node.lineno for node in nodes if isinstance(node, SUSPENDING) or node in loops}


@pytest.mark.parametrize("clause", ["except OSError", "except* OSError", "finally"])
@pytest.mark.parametrize("statement", ["await a", "yield", "async with a: pass", "[b async for b in a]"])
def test_check_finds_a_suspending_handler(clause, statement):
    assert suspending_lines(f"async def f():\n try: await a\n {clause}:\n  {statement}") == {4}


def test_compiled_modules_do_not_suspend_in_handlers():
    assignments = (node for node in ast.parse((ROOT / "setup.py").read_text()).body if isinstance(node, ast.Assign))
    compiled = next(ast.literal_eval(node.value) for node in assignments if node.targets[0].id == "COMPILED")
    files = [f"{package}/{name}.py" for package, names in compiled.items() for name in names.split()]
    assert files
    assert [f"{file}:{line}" for file in files for line in suspending_lines((ROOT / file).read_text())] == []
