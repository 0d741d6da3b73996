"""`zbroker service`: lists, describes, stops and starts the services that the nodes run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from zbroker.base.text import escape_text
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import align_facts, format_known, format_seconds, format_timestamp
from zbroker.cli.help import epilog
from zbroker.cli.parsing import SECONDS, NodeName, json_option, with_admin
from zbroker.cli.terminal import print_error, print_info, print_json, print_line, print_table

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.records import ServiceDescription

COLUMNS = ("name", "node", "state", "pid", "for", "restarts", "last exit", "last message")


@click.group(cls=CommandGroup, epilog=epilog("zbroker service list"))
def service() -> None:
    """List, describe, stop, start and restart services.

    Services are defined under `services:` in the nodes' files. With keys, these commands need an administrator's key.
    """


@service.command("list", epilog=epilog("zbroker service list", "zbroker service list --json"))
@json_option
@with_admin
def list_services(admin: Admin, as_json: bool) -> None:
    """List each copy of each service.

    The state is running, waiting, restarting, failing, scheduled, standby, stopping or stopped. It is unknown if the
    node does not answer.
    """
    copies = admin.services()
    if as_json:
        print_json(copies)
    elif copies:
        print_table(COLUMNS, [_row(copy) for copy in copies], numbers=("pid", "for", "restarts"))
    else:
        print_info("there are no services; they stand under `services:` in a node's or the cluster's file")


def _row(copy: ServiceDescription) -> list[str]:
    moved = [ago for ago in copy.bridges.values() if ago is not None]
    return [
        copy.name,
        copy.node,
        copy.state,
        format_known(copy.pid, unknown="-"),
        format_known(copy.age, format_seconds, "-"),
        format_known(copy.restarts, unknown="-"),
        _last_exit(copy),
        _ago(min(moved, default=None)) if copy.bridges else "-",
    ]


def _ago(seconds: float | None) -> str:
    return "none yet" if seconds is None else f"{format_seconds(seconds)} ago"


def _last_exit(copy: ServiceDescription) -> str:
    return f"{copy.last_exit}, {_ago(copy.last_exit_ago)}" if copy.last_exit else "-"


@service.command(epilog=epilog("zbroker service describe sensors"))
@click.argument("name")
@json_option
@with_admin
def describe(admin: Admin, name: str, as_json: bool) -> None:
    """Show a service's copies, and their last lines of output."""
    copies = admin.describe_service(name)
    if as_json:
        print_json(copies)
        return
    for number, copy in enumerate(copies):
        if number:
            print_line("")
        for line in align_facts(list(_facts(copy))):
            click.echo(line)
        for line in copy.output:
            print_line(f"  | {escape_text(line)}")


def _facts(copy: ServiceDescription) -> Iterator[tuple[str, str]]:
    yield "service", f"{copy.name} on {copy.node}"
    if copy.age is None:
        yield "state", f"unknown: {copy.node} does not answer"
        return
    yield "state", copy.state
    if copy.pid is not None:
        yield "pid", f"{copy.pid}, started {_ago(copy.age)}"
    if copy.restarts:
        yield "restarts", str(copy.restarts)
    if copy.last_exit:
        yield "last exit", _last_exit(copy)
    if copy.schedule:
        yield "schedule", copy.schedule
        yield "next run", format_known(copy.next_run, format_timestamp, "-")
        yield "last success", format_known(copy.last_success, format_timestamp, "none yet")
    for bridge, ago in copy.bridges.items():
        yield "last message", f"{_ago(ago)} ({bridge})"
    for bridge, waited in copy.waiting.items():
        yield "waiting", f"for {format_seconds(waited)} ({bridge}): {copy.waiting_causes.get(bridge, '')}"


@service.command(epilog=epilog("zbroker service restart sensors", "zbroker service restart averages --node hall"))
@click.argument("name")
@click.option("--node", type=NodeName(), help="Only the copy on this node.")
@with_admin
def restart(admin: Admin, name: str, node: str | None) -> None:
    """Restart a service.

    A scheduled service runs now. The command does not wait for the new process, and does not read the files again.
    """
    nodes = admin.restart_service(name, node)
    print_info(f"restarting {name} on {', '.join(nodes)}")
    if node is not None:
        return
    for copy in admin.describe_service(name):
        if copy.state == "unknown":
            print_error(f"{copy.node} does not answer, so nothing was restarted there", "warning")


@service.command(epilog=epilog("zbroker service stop averages"))
@click.argument("name")
@click.option("--wait", type=SECONDS, default="2m", show_default=True, help="How long to wait for the copies to end.")
@with_admin
def stop(admin: Admin, name: str, wait: float) -> None:
    """Stop a service on all nodes.

    It stays stopped through restarts and fail-overs, until `zbroker service start`. The command returns when all copies
    have ended. If a node does not confirm that, the command names the node and fails, but the stop is stored.
    """
    admin.stop_service(name, wait)
    print_info(f"stopped {name}; all its copies have ended")


@service.command(epilog=epilog("zbroker service start averages"))
@click.argument("name")
@with_admin
def start(admin: Admin, name: str) -> None:
    """Start a stopped service.

    A scheduled service follows its schedule again. The command does not wait for the processes.
    """
    admin.start_service(name)
    print_info(f"{name} may run again; `zbroker service list` shows its state")
