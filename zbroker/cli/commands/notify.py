"""`zbroker notify`: tells people about findings, the rows of views, silent devices and alarm records.

This module reads and checks the options, and sends the message of `--test`. `zbroker.operations.notify` does the rest.
The URLs of the recipients often contain passwords, so no error here may quote one. A URL has a *flaw* if it works only
in part. That is an error in a test or a check of the configuration, but only a warning in a real run.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from zbroker.base.extras import missing_extra
from zbroker.cli.help import epilog
from zbroker.cli.parsing import GroupName, ParsedText, TopicName, client_options, parse_seconds
from zbroker.cli.terminal import log_to_stderr, print_error, print_info

if TYPE_CHECKING:
    from zbroker.operations.notify.destination import Destination

URLS_VARIABLE = "ZBROKER_NOTIFY"


def _not_a_url(read: Callable[[str], Any]) -> ParsedText:
    """Returns the type of an option. An option without its value takes the next URL, and its error would print that."""

    def checked(text: str) -> Any:
        if "://" in text:
            raise ValueError("found a URL, expected this option's value before it")
        return read(text)

    return ParsedText(checked)


def _read_topic(text: str) -> str:
    return str(TopicName().convert(text, None, None))


def _read_group(text: str) -> str:
    return str(GroupName().convert(text, None, None))


def _read_silent(text: str) -> tuple[str, int]:
    topic, equals, limit = text.partition("=")
    if not equals:
        raise ValueError(f"found {text!r}, expected a topic and a duration, such as readings=10m")
    limit_ms = round(parse_seconds(limit) * 1000)
    if limit_ms < 1000:
        raise ValueError(f"found {text!r}, expected a duration of at least 1s")
    return _read_topic(topic), limit_ms


def _read_remind(text: str) -> float:
    seconds = parse_seconds(text)
    if seconds < 1:
        raise ValueError(f"found {text!r}, expected a duration of at least 1s")
    return seconds


def _read_heartbeat(text: str) -> str:
    with contextlib.suppress(ValueError):
        parts = urlsplit(text)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return text
    raise ValueError("expected a URL such as https://HOST/PATH")


@click.command(
    epilog=epilog(
        "zbroker notify --test 'mailtos://plant:PASSWORD@example.org?to=ada@example.org'",
        "zbroker notify ntfys://ntfy.example.org/plant --view weak --silent readings=10m",
        "zbroker notify json://office:8080/hook --topic alarms --group notify",
    )
)
@click.argument("urls", metavar="[URL]...", nargs=-1)
@click.option(
    "--after",
    metavar="DURATION",
    type=_not_a_url(parse_seconds),
    default="2m",
    show_default=True,
    help="How long a problem must last before it is reported. Its end is reported after the same delay.",
)
@click.option(
    "--remind",
    metavar="DURATION",
    type=_not_a_url(_read_remind),
    help="Repeat each open problem at this interval.",
)
@click.option(
    "--view",
    "views",
    metavar="VIEW",
    type=_not_a_url(_read_topic),
    multiple=True,
    help="Report each row of this view as a problem, until the row is gone. May be repeated.",
)
@click.option(
    "--silent",
    metavar="TOPIC=DURATION",
    type=_not_a_url(_read_silent),
    multiple=True,
    help="Report keys that have not written to the topic for this long. May be repeated.",
)
@click.option(
    "--topic",
    "topics",
    metavar="TOPIC",
    type=_not_a_url(_read_topic),
    multiple=True,
    help="Send this topic's records. Needs --group. May be repeated.",
)
@click.option(
    "--group",
    metavar="NAME",
    type=_not_a_url(_read_group),
    help="The consumer group that stores the position in --topic.",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    type=ParsedText(_read_heartbeat),
    help="Make a GET request to this URL each minute while all is well.",
)
@click.option(
    "--test",
    is_flag=True,
    help="Send one message now, and exit with 0 if every URL has accepted it and the named topics exist.",
)
@client_options
def notify(
    urls: tuple[str, ...],
    after: float,
    remind: float | None,
    views: tuple[str, ...],
    silent: tuple[tuple[str, int], ...],
    topics: tuple[str, ...],
    group: str | None,
    heartbeat: str | None,
    test: bool,
    servers: str,
    timeout: float,
) -> None:
    """Report problems by mail, chat or phone, until Ctrl-C.

    It reports when a finding begins and ends, and reports a cluster that does not answer or has no majority. Findings
    require an administrator's key. Run a copy on each machine: while the cluster works, only one copy sends each
    message.

    Each URL is an Apprise URL, which names a service and a recipient. Without arguments, the URLs are taken from
    ZBROKER_NOTIFY, which keeps passwords out of the process list. The command never prints a URL, only its number
    and its scheme.
    """
    destinations = check_options(urls, silent, topics, group, heartbeat, views=views, test=test, allows_flaws=not test)
    if test:
        if heartbeat:
            print_error("--test does not call the heartbeat's URL, since that would report all as well", kind="warning")
        _send_test(destinations)
        _check_topics([*views, *dict(silent), *topics], servers, timeout)
        return

    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.operations.notify.context import Context, NotifySettings
    from zbroker.operations.notify.run import Notifier

    log_to_stderr()
    topics, views = tuple(dict.fromkeys(topics)), tuple(dict.fromkeys(views))
    settings = NotifySettings(servers, timeout, after, dict(silent), topics, group, heartbeat, remind, views)
    warn = partial(print_error, kind="warning")
    for destination in destinations:
        if destination.flaw:
            warn(destination.flaw)
    context = Context(settings, BatchClient(servers, timeout=timeout), print_info, warn, cluster_name=servers)
    with contextlib.suppress(KeyboardInterrupt):
        Notifier(context, destinations).run()


def check_options(
    urls: Sequence[str],
    silent: Sequence[tuple[str, int]],
    topics: Sequence[str],
    group: str | None,
    heartbeat: str | None,
    *,
    test: bool,
    views: Sequence[str] = (),
    allows_flaws: bool = False,
) -> list[Destination]:
    """Returns the destinations, if the options fit together. Nothing is sent.

    Args:
        allows_flaws: accept a URL that works only in part. A command that did not start would send no alarm at all.
    """
    if bool(topics) != bool(group):
        raise click.UsageError("--topic and --group need each other: the group keeps the place in the topic")
    if len(dict(silent)) < len(silent):
        raise click.UsageError("--silent names a topic twice")
    destinations = _open_destinations(urls)
    for destination in destinations:
        if destination.flaw and not allows_flaws:
            raise click.UsageError(destination.flaw)
    is_heartbeat_only = heartbeat and not (test or silent or topics or views)
    if not destinations and not is_heartbeat_only:
        raise click.UsageError(f"name a URL, such as ntfys://ntfy.example.org/plant, or set {URLS_VARIABLE}")
    return destinations


def _open_destinations(urls: Sequence[str]) -> list[Destination]:
    if importlib.util.find_spec("apprise") is None:
        raise click.ClickException(missing_extra("this command", "notify"))

    from zbroker.operations.notify.destination import BadUrl, open_destinations

    if not urls and (from_variable := os.environ.get(URLS_VARIABLE, "").strip()):
        urls = [from_variable]
    try:
        return open_destinations(urls)
    except BadUrl as problem:
        raise click.UsageError(str(problem)) from None


def _check_topics(names: Sequence[str], servers: str, timeout: float) -> None:
    """Raises `UnknownTopic` for a mistyped name. Without names, it needs no cluster."""
    if names:
        from zbroker.client.admin.batch_client import BatchClient

        with BatchClient(servers, timeout=timeout) as admin:
            for name in names:
                admin.describe_topic(name)


def _send_test(destinations: Sequence[Destination]) -> None:
    import socket

    from zbroker.operations.notify.messages import Message
    from zbroker.operations.notify.splitting import NotDelivered

    text = f"This is a test of `zbroker notify` on {socket.gethostname()}. Problems will be reported here."
    has_failed = False
    for destination in destinations:
        try:
            destination.send(Message("zbroker: test", "info", [text]))
        except NotDelivered as reason:
            print_error(f"{destination.name} has not taken the message: {reason}")
            has_failed = True
        else:
            print_info(f"{destination.name} has taken the message")
    if has_failed:
        raise SystemExit(1)
