"""Every public class, method, property and function has a docstring that describes its arguments and result.

In place of describing an argument, a docstring may name the method or function that does.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import pkgutil
import re
import textwrap

import pytest

import holdfast
import holdfast.admin
import holdfast.errors
import holdfast.otel
import holdfast.sync

MODULES = (holdfast, holdfast.sync, holdfast.admin, holdfast.errors, holdfast.otel)
PUBLIC = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module in MODULES
    for name in module.__all__
    if name != "__version__"
}


def docstring_in_source(definition):
    """Return the docstring that an editor shows. One that is inherited or assigned at run time does not count."""
    return ast.get_docstring(ast.parse(textwrap.dedent(inspect.getsource(definition))).body[0]) or ""


def public_functions(kind):
    """Yield the methods and property getters of a class, except those that are marked as internal."""
    for name, member in inspect.getmembers_static(kind):
        function = member.fget if isinstance(member, property) else member
        is_ours = inspect.isfunction(function) and function.__module__.startswith("holdfast")
        is_internal = any(":meta private:" in (vars(base).get(name).__doc__ or "") for base in kind.__mro__)
        if is_ours and (name == "__call__" or not name.startswith("_")) and not is_internal:
            yield function, isinstance(member, property)


def undocumented(docstring, names):
    """Return the names that have no entry in a section such as ``Args``."""
    return [name for name in names if not re.search(rf"^    \**{name}: ", docstring, re.MULTILINE)]


def referenced_docstrings(docstring):
    """Return the docstrings to which a paragraph that begins with "For the arguments" refers."""
    paragraph = "".join(each for each in docstring.split("\n\n") if each.startswith("For the arguments"))
    paths = re.findall(r":(?:meth|func):`(.+?)`", paragraph)
    return [docstring_in_source(pkgutil.resolve_name(path)) for path in paths]


def check_function(function, *, is_property=False):
    docstring, signature = docstring_in_source(function), inspect.signature(function)
    assert docstring, function.__qualname__
    descriptions = "\n".join([docstring, *referenced_docstrings(docstring)])
    assert not undocumented(descriptions, signature.parameters.keys() - {"self"}), function.__qualname__
    if signature.return_annotation not in ("None", "Coroutine[Any, Any, None]") and not is_property:
        assert re.search(r"^(Returns:|Yields:|Return )", docstring, re.MULTILINE), function.__qualname__


@pytest.mark.parametrize("name", PUBLIC)
def test_public_object_documents_its_members_arguments_and_results(name):
    public = PUBLIC[name]
    if inspect.isfunction(public):
        check_function(public)
        return
    docstring = inspect.cleandoc(public.__doc__ or "")  # A class does not inherit it.
    assert docstring
    if dataclasses.is_dataclass(public):
        assert not undocumented(docstring, [field.name for field in dataclasses.fields(public)])
    for function, is_property in public_functions(public):
        check_function(function, is_property=is_property)
