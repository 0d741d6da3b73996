"""The root command: finds every other command, and ends the process with an exit status and at most one sentence.

what ended the command      status what is said
nothing: it is done         0
a closed pipe               0      nothing: the program that read it has had enough
`ZBrokerError`, `OSError`   1      the error's sentence, and what to do
`click.UsageError`          2      what is wrong in the arguments, and which `--help` tells more
Ctrl-C                      130    what the command wants to say about it
SIGTERM                     143    the same
SIGHUP                      129    the same: the terminal was closed
any other exception         1      the exception's name; `ZBROKER_DEBUG=1` shows the traceback
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

import click

from zbroker.base.system.terminal import SHELL_EXPANDS_PATHS
from zbroker.cli import terminal
from zbroker.cli.command_table import COMMANDS, SECTIONS
from zbroker.cli.errors import CommandGroup, command_path, error_sentence, repeated_options, usage_sentence
from zbroker.cli.help import HELP_OPTIONS, epilog
from zbroker.cli.path_arguments import expand_paths
from zbroker.cli.terminal import print_error, print_stderr
from zbroker.version import __version__


class RootGroup(CommandGroup):
    """The group of all commands."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, _ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        command: click.Command = getattr(importlib.import_module(COMMANDS[cmd_name]), cmd_name)
        return command

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for heading, rows in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, _, summary in rows])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing:
            for option in repeated_options(self, args):
                print_error(f"{option} is given more than once, and only its last value counts", kind="warning")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt as error:
            # Click itself would write this line even if standard error is no terminal.
            if sys.stderr.isatty() and not isinstance(error, terminal.Terminated):
                print_stderr("")
            raise click.Abort from error

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args if SHELL_EXPANDS_PATHS else expand_paths(self, args))

    def main(self, *args: Any, **extra: Any) -> NoReturn:
        terminal.open_missing_streams()
        with terminal.signals_as_interrupts():
            try:
                status = super().main(*args, **{**extra, "standalone_mode": False, "windows_expand_args": False})
                sys.stdout.flush()  # an error can still be reported now
            except SystemExit:
                raise
            except BaseException as error:
                status = handle_error(error, args[0] if args else extra.get("args"))
        sys.exit(status if isinstance(status, int) else 0)


def handle_error(error: BaseException, arguments: Sequence[str] | None = None) -> int:
    """Says what went wrong, and returns the exit status.

    Args:
        arguments: the command's arguments; those of the process, if left out.
    """
    by_signal = terminal.signal_status(error)
    if by_signal:
        terminal.discard_output()  # its reader may have stopped, as a pager does
    try:
        sys.stdout.flush()
    except Exception:  # most likely `error` once more
        terminal.discard_output()
    if isinstance(error, terminal.ReaderGone):
        return 0
    if isinstance(error, terminal.Interrupted):
        print_error(str(error), kind="interrupted")
        return by_signal or 130
    if isinstance(error, click.Abort | KeyboardInterrupt):
        return by_signal or 130
    if os.environ.get("ZBROKER_DEBUG", "") not in ("", "0"):
        import traceback

        traceback.print_exception(error, file=sys.stderr)
    if isinstance(error, click.UsageError):
        _print_usage_error(error, sys.argv[1:] if arguments is None else arguments)
        return 2
    if isinstance(error, click.ClickException):
        print_error(error.format_message())
        return 1
    print_error(error_sentence(error))
    return by_signal or 1


def _print_usage_error(error: click.UsageError, arguments: Sequence[str]) -> None:
    if type(error).__name__ == "NoArgsIsHelpError" or not error.format_message():
        print_stderr(error.format_message())
        return
    path = command_path(cli, arguments)
    print_error(f"{usage_sentence(error, path)}; see `{path} --help`")


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": HELP_OPTIONS, "max_content_width": 100},
    epilog=epilog(
        "zbroker dev",
        "zbroker topic create sales --partitions 4",
        "echo hello | zbroker produce sales",
        "zbroker consume sales --from earliest",
    ),
)
@click.version_option(__version__, "--version", message="zbroker %(version)s")
def cli() -> None:
    """A replicated log broker over ZeroMQ.

    Client commands connect to a node at --servers, at ZBROKER_SERVERS, or at localhost:5550. Records and results go to
    standard output, messages to standard error.
    """


@click.command(
    epilog=epilog(
        'eval "$(zbroker completion bash)"',
        'eval "$(zbroker completion zsh)"',
        "zbroker completion fish > ~/.config/fish/completions/zbroker.fish",
    )
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Write a completion script for your shell.

    The script completes names of topics, groups and nodes. It gets these names from the node at --servers or
    ZBROKER_SERVERS.
    """
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(cli, {}, "zbroker", "_ZBROKER_COMPLETE").source())
