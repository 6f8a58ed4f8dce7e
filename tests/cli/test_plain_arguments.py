"""Tests that a command line means the same with and without Typer's parser."""

import inspect
import random

import pytest
from typer.utils import get_params_from_function

from holdfast_cli.commands.catalog import CATALOG, Commands, load
from holdfast_cli.plain_arguments import parse_plain
from holdfast_cli.program import run_program

VALUES = ["x", "", " a\n", "0", "7", "007", "-1", "999", "٣", "a=b", "-", "--", "--help", "-E0", "\udcff"]
SCRIPTED = [name for name, entry in CATALOG.items() if entry.is_scripted]


@pytest.mark.parametrize("name", SCRIPTED)
def test_plain_command_line_gives_the_same_values_as_typer(name):
    command, function, rng = Commands()[name], load(CATALOG[name].path), random.Random(1)
    options = [option for each in command.params for option in each.opts if option.startswith("-")] or ["--unknown"]
    defaults = {each.name: each.default for each in inspect.signature(function).parameters.values()}
    compared = 0
    for _ in range(150):
        parts = [[rng.choice(VALUES)] for _ in range(rng.choice([0, 1, 1, 1, 2]))]
        for option in rng.choices(options, k=rng.randrange(3)) + ["--ttl"] * ("--ttl" in options):
            value = rng.choice(VALUES)
            parts.append(rng.choice([[option], [option, value], [f"{option}={value}"]]))
        rng.shuffle(parts)
        words = [word for part in parts for word in part]
        if rng.random() < (0.9 if "command" in defaults else 0.1):
            words += ["--", *rng.choices(VALUES, k=rng.randrange(4))]
        if (values := parse_plain(function, words)) is not None:
            parsed = command.make_context(name, list(words)).params
            expected = {key: list(value) if isinstance(value, tuple) else value for key, value in parsed.items()}
            assert defaults | values == expected, words
            compared += 1
    assert compared


@pytest.mark.parametrize("name", SCRIPTED)
def test_scripted_command_declares_nothing_that_only_typer_applies(name):
    for parameter in get_params_from_function(load(CATALOG[name].path)).values():
        assert (parameter.default.envvar, parameter.default.min, parameter.default.max) == (None, None, None)


def test_invalid_value_is_reported_alike_by_both_parsers(capfd):
    plain, other = (
        (run_program(["lock", "x", "--ttl", "soon", *option, "--", "true"]), capfd.readouterr())
        for option in (["-E", "0"], ["-E0"])
    )
    assert plain == other
