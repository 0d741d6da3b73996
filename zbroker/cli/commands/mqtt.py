"""`zbroker mqtt`: creates the MQTT server's topics, shows its state, cleans up, and runs it for a node.

`status` reads the table `_mqtt`, in which the active server saves its sessions, and the servers' group. `serve` is not
for users: a node starts it as a child process. Its hidden options have the server's settings as JSON (`--for-node`),
and the descriptors of the listening sockets that the node has opened.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from zbroker.base.text import escape_text
from zbroker.cli.commands.node import LogFormat, exit_with_node, log_options
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import align_facts
from zbroker.cli.help import epilog
from zbroker.cli.parsing import client_options, json_option, open_admin, with_admin, yes_option
from zbroker.cli.terminal import print_info, print_json, print_table
from zbroker.errors import UnknownGroup, UnknownTopic

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.gateways.mqtt.status import SessionStatus


@click.group(
    cls=CommandGroup, epilog=epilog("zbroker mqtt init", "zbroker mqtt status", "zbroker mqtt forget --user logger")
)
def mqtt() -> None:
    """Set up the MQTT server, and show or delete its sessions.

    A node serves MQTT if its file has `mqtt: HOST:PORT`.
    """


@mqtt.command(epilog=epilog("zbroker mqtt init"))
@with_admin
def init(admin: Admin) -> None:
    """Create the topic mqtt and the table _mqtt.

    Topics that exist stay as they are. Create the topics of `mqtt_routes` with `zbroker topic create`.
    """
    from zbroker.shared.mqtt.routes import OWN_TOPICS

    for name, settings in OWN_TOPICS.items():
        is_new = admin.create_topics([name], exist_ok=True, **settings)  # type: ignore[arg-type]
        print_info(f"created the topic {name}" if is_new else f"the topic {name} exists already")


@mqtt.command(epilog=epilog("zbroker mqtt status", "zbroker mqtt status --json"))
@json_option
@client_options
def status(as_json: bool, servers: str, timeout: float) -> None:
    """Show the active node, and the saved sessions with their backlogs.

    A clean session is saved only if it has a will. Backlogs and retained messages are up to 10 seconds old.
    """
    from zbroker.client.table.table import KeyValueTable
    from zbroker.gateways.mqtt.status import status_of
    from zbroker.shared.mqtt.routes import GROUP, STATE_TOPIC

    try:
        with KeyValueTable(servers, STATE_TOPIC, request_timeout=timeout) as table:
            records = table.records()
    except UnknownTopic as error:
        raise click.ClickException(f"there is no table {STATE_TOPIC}; run `zbroker mqtt init`") from error
    with open_admin(servers, timeout) as admin:
        try:
            found = status_of(admin.describe_group(GROUP), records)
        except UnknownGroup:
            found = status_of(None, records)
    if as_json:
        print_json(found)
        return
    facts = [
        ("active", found.active or "none; if a node's file has `mqtt:`, that node's log says why"),
        ("standbys", ", ".join(found.standbys) or "-"),
        ("retained messages", f"{found.retained:,}"),
        ("saved sessions", f"{len(found.sessions):,}"),
    ]
    for twin in found.duplicate_clients:
        where = " and ".join(twin.addresses)
        facts.append(("same client id", escape_text(f"{twin.client} of user {twin.user}, at {where}")))
    for line in align_facts(facts):
        click.echo(line)
    if found.sessions:
        click.echo()
        columns = ["user", "client", "state", "subscriptions", "backlog", "will"]
        print_table(columns, [_row(session) for session in found.sessions], numbers=("subscriptions", "backlog"))


def _row(session: SessionStatus) -> list[str]:
    return [
        escape_text(session.user),
        escape_text(session.client),
        {True: "connected", False: "absent", None: "shared"}[session.is_connected],
        str(len(session.subscriptions)) if session.is_persistent and session.is_connected is not None else "-",
        f"{session.backlog:,}{'+' if session.has_more else ''}",
        escape_text(session.will or "-"),
    ]


@mqtt.command(
    epilog=epilog(
        "zbroker mqtt forget --user logger",
        "zbroker mqtt forget --client 'logger-*'",
        "zbroker mqtt forget --retained 'meter/#'",
    )
)
@click.option("--user", metavar="NAME", help="Delete the absent sessions of this user.")
@click.option(
    "--client", metavar="ID", help="Delete the absent sessions with this client id, or prefix that ends in *."
)
@click.option("--retained", metavar="FILTER", help="Delete the retained messages that match this MQTT filter.")
@yes_option
@client_options
def forget(user: str | None, client: str | None, retained: str | None, yes: bool, servers: str, timeout: float) -> None:
    """Delete absent sessions, or retained messages.

    It shows what it would delete, and asks. With both --user and --client, a session must match both. Connected
    devices keep their sessions, and the topics keep their records.
    """
    from zbroker.cli.mqtt_forget import forget_after_asking, request_for

    forget_after_asking(request_for(user, client, retained), servers, timeout, yes=yes)


@mqtt.command(epilog=epilog("zbroker dev --mqtt"))
@click.option("--for-node", hidden=True)
@click.option("--socket", "plain_descriptors", type=int, multiple=True, hidden=True)
@click.option("--tls-socket", "tls_descriptors", type=int, multiple=True, hidden=True)
@log_options
def serve(
    for_node: str | None,
    plain_descriptors: tuple[int, ...],
    tls_descriptors: tuple[int, ...],
    log_format: LogFormat,
    log_level: str,
) -> None:
    """Run a node's MQTT server.

    The node runs this command itself, if its file has `mqtt: HOST:PORT`.
    """
    if for_node is None:
        raise click.UsageError(
            "only a node runs this; write `mqtt: HOST:PORT` in its file, or run `zbroker dev --mqtt`"
        )
    exit_with_node()
    import socket

    import msgspec

    from zbroker.gateways.mqtt.process.main import run_server
    from zbroker.node.monitoring import event_log, stderr_writer
    from zbroker.shared.mqtt.settings import MqttSettings

    stderr_writer.replace_stderr()
    event_log.configure(log_format, log_level)
    listeners = [socket.socket(fileno=descriptor) for descriptor in plain_descriptors]
    tls_listeners = [socket.socket(fileno=descriptor) for descriptor in tls_descriptors]
    run_server(msgspec.json.decode(for_node, type=MqttSettings), listeners, tls_listeners)
