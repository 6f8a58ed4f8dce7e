"""Commands that examine their arguments before Typer parses them, mostly to separate those of another program."""

from __future__ import annotations

import shlex
import signal
from typing import Any

from typer.core import TyperCommand

from .exits import CommandError, Exit, SignalExitCode


class ServerCommand(TyperCommand):
    """A command that passes its arguments, including ``--help``, unparsed in ``ctx.args``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.args = args
        return args


class BackupCheck(TyperCommand):
    """Names the command that restores a backup if ``--check`` is missing, whatever the other arguments are."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if {"--check", *ctx.help_option_names}.isdisjoint(args):
            raise CommandError(
                Exit.USAGE,
                "'restore' only verifies a backup, with --check: to restore it, use 'holdfast init --from FILE' "
                "(docs/operations/recovery.md#restore)",
            )
        return super().parse_args(ctx, args)


class CommandRunner(TyperCommand):
    """Rejects a command line in which ``holdfast`` would consume the options or the ``--`` of the command to run."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        start = self._command_start(args[:end])
        if start < end and (end < len(args) or any(word.startswith("-") for word in args[start:end])):
            # Report an unknown option first, because its value only looks like the start of the command.
            self.make_parser(ctx).parse_args(args[:start])
            corrected = shlex.join([*ctx.command_path.split(), *args[:start], "--", *args[start:]])
            ctx.fail(f"write -- before the command, or holdfast parses its options as its own: {corrected}")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            # Typer would exit with 130, and a calling script would then continue.
            return SignalExitCode(signal.SIGINT)

    def _command_start(self, words: list[str]) -> int:
        """Return the index of the first word that is not an option, option value or argument of ``holdfast``."""
        positionals_left = sum(param.param_type_name == "argument" and param.nargs == 1 for param in self.params)
        options_with_value = {
            name
            for param in self.params
            if param.param_type_name == "option" and not getattr(param, "is_flag", False)
            for name in param.opts
        }
        index = 0
        while index < len(words):
            if words[index].startswith("-"):
                index += 2 if words[index] in options_with_value else 1
            elif positionals_left:
                positionals_left -= 1
                index += 1
            else:
                break
        return index
