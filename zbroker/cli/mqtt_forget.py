"""`zbroker mqtt forget`: asks the active MQTT server what it would delete, shows that, and has it deleted.

Only the server changes its sessions. The command reaches it through the table `_mqtt`: it writes its request under a
random key, and waits until the server has added an answer to that value. The first request only asks for a preview. The
second repeats it with that preview's server and time, and so confirms it. If another server has taken over in between,
the user has to start again.
"""

from __future__ import annotations

import os
import secrets
import time

import click
from msgspec.structs import replace

from zbroker.base.text import escape_text, format_count
from zbroker.cli.terminal import confirm, print_info, print_table
from zbroker.client.table.table import KeyValueTable
from zbroker.errors import UnknownTopic
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.snapshot import FORGET_PREFIX, FORMAT, Forget, Forgotten
from zbroker.shared.mqtt.filters import filter_problem
from zbroker.shared.mqtt.routes import STATE_TOPIC

LOOK_S = 0.1
WORK_PER_S = 2000
"""A slow machine deletes at least so many sessions or messages in a second."""
_SERVER_CHANGED = "another MQTT server has taken over meanwhile; run the command again"


def request_for(user: str | None, client: str | None, retained: str | None) -> Forget:
    """Returns the request for the command's options. Raises `click.UsageError`."""
    if user is None and client is None and retained is None:
        raise click.UsageError("say what to delete: --user NAME, --client ID or --retained FILTER")
    if retained is not None and (user is not None or client is not None):
        raise click.UsageError("--user and --client choose sessions, not retained messages; run --retained on its own")
    if retained is not None and (problem := filter_problem(retained)):
        raise click.UsageError(f"--retained: found {retained[:70]!r}, {problem}")
    if user is not None and not user.isprintable():
        raise click.UsageError(f"--user: found {user[:70]!r}, expected the name of a user")
    return Forget(format=FORMAT, user=user, client=None if client is None else os.fsencode(client), retained=retained)


def forget_after_asking(request: Forget, servers: str, timeout: float, *, yes: bool) -> None:
    """Shows what a request would delete, asks, and has it deleted."""
    try:
        with KeyValueTable(servers, STATE_TOPIC, request_timeout=timeout) as table:
            preview = _ask(table, request, timeout)
            if not (preview.sessions or preview.retained):
                kind = "absent session" if request.retained is None else "retained message"
                print_info(f"no {kind} matches, so nothing was deleted")
                return
            _show(preview)
            confirm(lambda: f"delete {_summary(preview)}?", yes=yes)
            confirmed = replace(request, preview=Forgotten(server=preview.server, time=preview.time))
            done = _ask(table, confirmed, timeout + (preview.sessions + preview.retained) / WORK_PER_S)
    except UnknownTopic as error:
        raise click.ClickException(f"there is no table {STATE_TOPIC}; run `zbroker mqtt init`") from error
    if done.server != preview.server:
        raise click.ClickException(_SERVER_CHANGED)
    print_info(f"deleted {_summary(done)}")


def _ask(table: KeyValueTable, request: Forget, seconds: float) -> Forgotten:
    """Returns the active server's answer to a request."""
    key = FORGET_PREFIX + secrets.token_hex(8).encode()
    table.get(key)  # loading a large table must not count against the server
    table.put(key, snapshot.encode(request))
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        time.sleep(LOOK_S)
        record = table.get(key)
        if record is None or (found := snapshot.decode(record.value, Forget)) is None:
            raise click.ClickException(_SERVER_CHANGED)
        if found.answer is not None:
            return found.answer
    table.delete(key)
    if request.preview is not None:
        raise click.ClickException("the MQTT server has not confirmed; run the command again to see what is left")
    raise click.ClickException(
        f"no MQTT server has answered within {seconds:g} s, and nothing was deleted; `zbroker mqtt status` must show "
        "an active node, whose zbroker is not older than this one"
    )


def _show(preview: Forgotten) -> None:
    if preview.sessions:
        rows = [
            [escape_text(user), escape_text(client), escape_text(host or "-"), f"{waiting:,}"]
            for user, host, client, waiting in preview.session_examples
        ]
        print_table(["user", "client", "host", "backlog"], rows, numbers=("backlog",))
    else:
        rows = [[escape_text(topic)] for topic in preview.retained_examples]
        print_table(["MQTT topic"], rows)
    if rest := preview.sessions + preview.retained - len(rows):
        click.echo(f"and {rest:,} more")


def _summary(answer: Forgotten) -> str:
    if answer.retained:
        return format_count(answer.retained, "retained message")
    if not answer.sessions:
        return "nothing"
    waiting = ("at least " if answer.has_more else "") + format_count(answer.waiting, "waiting message")
    return f"{format_count(answer.sessions, 'absent session')} with {waiting}"
