"""Passes the arguments of a decorated function's call to the function that computes its lock name.

The name must not depend on whether the caller has passed an argument by position, by keyword or not at all.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from inspect import Parameter, Signature
from typing import Any

from holdfast.errors import InvalidArgument


class CallNamer:
    """Matches the parameters of ``name`` with those of ``work``."""

    def __init__(self, name: Callable[..., Any], work: Callable[..., Any]) -> None:
        self._name_function = name
        self.signature = _signature_of(work)
        name_signature = _signature_of(name)
        self._parameters = list(name_signature.parameters.values())
        self._positional = _positional_names(self.signature)
        self._sources = {each: each for each in name_signature.parameters}
        """For each parameter of ``name``, the argument of the call that it receives."""
        if any(each.kind is Parameter.VAR_KEYWORD for each in self.signature.parameters.values()):
            return  # Only a call shows which keywords there are.
        unknown = [
            each.name for each in self._parameters if _is_required(each) and each.name not in self.signature.parameters
        ]
        name_positional = _positional_names(name_signature)
        # Matching only some parameters by position could take a method's ``self`` for its first argument.
        if len(name_positional) == len(self._positional):
            pairs = zip(name_positional, self._positional, strict=True)
            self._sources |= {
                each: source for each, source in pairs if each in unknown and source not in name_positional
            }
        for each in unknown:
            if self._sources[each] == each:
                raise InvalidArgument(
                    "the parameters of a name function must be among those of the decorated function "
                    f"({', '.join(self.signature.parameters)}), got {each!r}"
                )

    def name_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call the name function. Its own ``*args`` and ``**kwargs`` receive the arguments that it does not name."""
        call = self.signature.bind(*args, **kwargs)
        call.apply_defaults()
        values = call.kwargs | dict(zip(self._positional, call.args, strict=False))
        positional: list[Any] = []
        keywords: dict[str, Any] = {}
        for parameter in self._parameters:
            source = self._sources[parameter.name]
            if parameter.kind is Parameter.VAR_POSITIONAL:
                positional += [values[each] for each in self._positional if each in values]
                positional += call.args[len(self._positional) :]
            elif parameter.kind is Parameter.VAR_KEYWORD:
                keywords |= values
            elif (value := values.pop(source, call.arguments.get(source, parameter.default))) is Parameter.empty:
                raise InvalidArgument(f"the call must have the keyword argument {source!r}, which its lock name needs")
            elif parameter.kind is Parameter.KEYWORD_ONLY:
                keywords[parameter.name] = value
            else:
                positional.append(value)
        return self._name_function(*positional, **keywords)


def _signature_of(function: Callable[..., Any]) -> Signature:
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415 - new in that version

        options["annotation_format"] = Format.FORWARDREF  # A method's annotations may name its unfinished class.
    try:
        return inspect.signature(function, **options)
    except (TypeError, ValueError):
        raise InvalidArgument(f"the function must have a signature, as a lambda does, got {function!r}") from None


def _positional_names(signature: Signature) -> list[str]:
    return [each.name for each in signature.parameters.values() if each.kind < Parameter.VAR_POSITIONAL]


def _is_required(parameter: Parameter) -> bool:
    is_variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    return parameter.default is Parameter.empty and not is_variadic
