"""Errors as sentences that say what to do, and suggestions for commands and options that do not exist."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterator, Sequence

import click

from zbroker import errors
from zbroker.base.system import WINDOWS
from zbroker.base.text import quote_word, set_variable
from zbroker.cli.help import trial_context
from zbroker.errors import ZBrokerError

OVERRIDABLE = ("--servers", "--key", "--timeout")
"""Options that an alias or a wrapper script sets, and that its caller may set again."""

ADVICE: dict[type[ZBrokerError], str] = {
    errors.UnknownTopic: (
        "list topics with `zbroker topic list`, or create one with `zbroker topic create`, unless a view will create it"
    ),
    errors.UnknownPartition: "see the topic's partitions with `zbroker topic describe`",
    errors.UnknownGroup: "list groups with `zbroker group list`",
    errors.TopicExists: "choose another name, or use --if-not-exists",
    errors.ServersUnreachable: "start a node with `zbroker dev`, or name one that runs with --servers HOST:PORT",
    errors.RequestTimedOut: "try again, or wait longer with --timeout",
    errors.NotReady: "try again in a moment",
    errors.ShuttingDown: "try again in a moment",
    errors.Overloaded: "try again in a moment",
    errors.NotEnoughReplicas: "see which nodes are down with `zbroker cluster status`",
    errors.DeliveryTimeout: "see which nodes are down with `zbroker cluster status`",
    errors.MessageTooLarge: (
        "allow more with `zbroker topic alter TOPIC --set max_batch=SIZE`, or leave such records out"
    ),
    errors.UnsupportedVersion: "use the same version of zbroker on both sides",
    errors.OffsetOutOfRange: "start with --from earliest or --from latest",
    errors.DataDamaged: "check the log with `zbroker log verify`",
    errors.DiskFull: "free space on the node's disk",
    errors.AddressInUse: "stop the program that listens there, or choose another base port; a node uses four ports",
    errors.InternalError: "see the node's log",
}
"""What to do about each kind of error. The sentences of all other kinds say it themselves."""

_IMPERATIVES = frozenset({
    "name", "start", "stop", "choose", "change", "try", "give", "create", "declare", "make", "use", "restore", "upgrade"
})  # fmt: skip
_QUESTION = re.compile(r"; [^;?]*\?")

OTHER_COMMANDS = {
    "produce": ("publish", "pub", "send", "write", "put", "push", "xadd", "append"),
    "consume": ("subscribe", "sub", "receive", "read", "tail", "pull", "cat", "xread", "get"),
    "run": ("start", "serve", "server", "node", "broker"),
    "cluster status": ("info", "ping", "health", "stat", "nodes"),
    "--version": ("version",),
}
"""Commands, each with its names in other tools."""

OTHER_OPTIONS = {
    "--version": ("-V", "-v"),
    "--partition": ("--part", "-p"),
    "--servers": ("--bootstrap-server", "--brokers", "--broker", "--server", "--host", "--port", "-b", "-p", "-s"),
    "--from": ("--since", "--offset", "--start", "--after", "-o"),
    "--from earliest": ("--from-beginning", "--beginning"),
    "--until": ("--to", "--before", "--end"),
    "--last": ("--tail", "-n"),
    "--max": ("--count", "--limit", "--max-messages", "-c"),
    "--until-end": ("--exit", "--no-follow", "-e"),
    "--group": ("--consumer-group", "--group-id", "-g", "-G"),
    "--record-key": ("-k",),
    "--record-header": ("--header", "--headers", "-H"),
    "--key-separator": ("--separator", "--delimiter", "--key", "-K", "-k"),
    "--replicas": ("--replication-factor", "--replication"),
    "--partitions": ("--partition-count",),
    "--set": ("--config", "--setting"),
    "--yes": ("--force", "--confirm", "-y"),
}
"""Options, each with its names in other tools. Of several with one name, the first that a command has is suggested."""


# Errors of a command ------------------------------------------------------------------------------


def error_sentence(error: BaseException) -> str:
    """One sentence about an error, and what to do if that is known."""
    if isinstance(error, ZBrokerError):
        return with_advice(error)
    if isinstance(error, OSError):
        reason = error.strerror or str(error) or type(error).__name__
        return f"{error.filename}: {reason}" if error.filename else reason
    name = type(error).__name__
    how = f"after `{set_variable('ZBROKER_DEBUG', '1')}`" if WINDOWS else "with ZBROKER_DEBUG=1"
    return f"this should not happen: {name}: {error}; run it again {how} and report what it shows"


@contextlib.contextmanager
def advising_to_wait(*, is_waiting: bool) -> Iterator[None]:
    """For a command with `--wait-for-cluster`: names that option if no node answers."""
    try:
        yield
    except errors.ServersUnreachable as error:
        if is_waiting:
            raise
        raise click.ClickException(f"{with_advice(error)}; to wait for the nodes, add --wait-for-cluster") from error


def with_advice(error: ZBrokerError) -> str:
    """An error's sentence and what to do, unless the sentence already says that."""
    message = str(error).strip().rstrip(".")
    advice = ADVICE.get(type(error), "")
    if errors.is_schema_refusal(error):
        advice = "see what the topic takes with `zbroker schema show TOPIC`"
    servers = error.details.get("servers")
    if isinstance(error, errors.ServersUnreachable) and isinstance(servers, list) and len(servers) > 1:
        advice = "start those nodes with `zbroker run`, or name one that runs with --servers HOST:PORT"
    if error.details.get("from_key_file"):
        advice = ""  # the sentence has its own, and a device must not start a node
    if isinstance(error, errors.UnknownTopic) and "`zbroker topic create`" in message:
        advice = "list topics with `zbroker topic list`"
    if advice:
        message = _QUESTION.sub("", message)  # the advice answers the question
    _, semicolon, last = message.rpartition("; ")
    if not advice or (semicolon and last.split(" ", 1)[0] in _IMPERATIVES):
        return message
    return f"{message}; {advice}"


# Errors in the arguments --------------------------------------------------------------------------


class CommandGroup(click.Group):
    """A group that suggests what was meant by a command that it does not have."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word = args[0] if args else ""
        if word == "help":
            return super().resolve_command(ctx, [*args[1:], "--help"])
        if word and not word.startswith("-") and self.get_command(ctx, word) is None:
            raise click.UsageError(f"there is no command {word!r}{self._suggest_command(ctx, word, args[1:])}", ctx)
        return super().resolve_command(ctx, args)

    def _suggest_command(self, ctx: click.Context, word: str, rest: list[str]) -> str:
        import difflib

        path, names = ctx.command_path, _visible_commands(self, ctx)
        groups = [name for name in names if word in _visible_commands(self.get_command(ctx, name), ctx)]
        command = next((name for name in rest if name in (groups or names)), None)
        if command is not None:
            # The words are in another order: `zbroker create topic sales`, `zbroker sales consume`.
            others = [word, *rest]
            others.remove(command)
            return f", did you mean `{' '.join([path, command, *map(quote_word, others)])}`?"
        if groups:
            return f", did you mean {' or '.join(f'`{path} {name} {word}`' for name in groups)}?"
        known = [*names, *(option for param in self.params for option in param.opts)]
        near = [name for name, others in OTHER_COMMANDS.items() if word.lower() in others and name.split()[0] in known]
        near = near or difflib.get_close_matches(word.lower(), names, n=1)
        return f", did you mean {near[0]!r}?" if near else f", expected one of {', '.join(names)}"


def _visible_commands(group: click.Command | None, ctx: click.Context) -> list[str]:
    """Returns the subcommands that a command's help lists."""
    if not isinstance(group, click.Group):
        return []
    return [name for name in group.list_commands(ctx) if (found := group.get_command(ctx, name)) and not found.hidden]


def repeated_options(command: click.Command, arguments: Sequence[str]) -> list[str]:
    """Returns the options of which Click would silently drop a value."""
    context = trial_context(command)
    if isinstance(command, click.Group) and arguments and (inner := command.get_command(context, arguments[0])):
        return repeated_options(inner, arguments[1:])
    _, _, given = command.make_parser(context).parse_args(list(arguments))
    return [
        option.opts[0]
        for option, count in Counter(given).items()
        if count > 1
        and isinstance(option, click.Option)
        and not (option.multiple or option.is_flag or option.opts[0] in OVERRIDABLE)
    ]


def usage_sentence(error: click.UsageError, path: str) -> str:
    """What is wrong in the arguments, and what was probably meant.

    Args:
        path: the command, such as `zbroker topic create`.
    """
    text = " ".join(error.format_message().split()).rstrip(".")
    text = f"{text[:1].lower()}{text[1:]}"
    if isinstance(error, click.NoSuchOption):
        return _suggest_option(error, path) or text
    if text.startswith("got unexpected extra argument") and path.endswith("produce"):
        redirected = f"{path} TOPIC < FILE"
        from_file = f'cmd /c "{redirected}"' if WINDOWS else redirected  # PowerShell has no <
        return f"{text}: records come on standard input, as in `echo hello | {path} TOPIC` or `{from_file}`"
    return text


def _suggest_option(error: click.NoSuchOption, path: str) -> str:
    from zbroker.shared.topics import SETTINGS

    name = error.option_name
    if error.ctx is None:
        return ""
    command = error.ctx.command
    known = {option for param in command.params for option in param.opts}
    meant = [option for option, others in OTHER_OPTIONS.items() if name in others]
    if offered := [option for option in meant if option.split()[0] in known]:
        return f"no such option {name!r}, did you mean {offered[0]!r}?"
    if name == "--topic" and any(param.name in ("topic", "topics", "name") for param in command.params):
        return f"no such option {name!r}: the topic is an argument, as in `{path} sales`"
    if name[1:2].isdigit() and any(param.name == "value" for param in command.params):
        return f"no such option {name!r}: put -- before a value that begins with a minus"
    setting = name.lstrip("-").replace("-", "_")
    if setting in SETTINGS and "--set" in known:
        return f"no such option {name!r}, did you mean '--set {setting}=…'?"
    if isinstance(command, click.Group) and (name in OTHER_OPTIONS or meant or name == "--timeout"):
        return f"no such option {name!r} here: put options after the whole command"
    return ""


def command_path(command: click.Command, arguments: Sequence[str]) -> str:
    """The command that the arguments begin with, such as `zbroker topic create`."""
    words = ["zbroker"]
    context = trial_context(command)
    for word in arguments:
        found = command.get_command(context, word) if isinstance(command, click.Group) else None
        if found is None:
            break
        command = found
        words.append(word)
    return " ".join(words)
