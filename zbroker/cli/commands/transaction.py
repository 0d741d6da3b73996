"""`zbroker transaction`: lists, describes and aborts transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import align_facts, format_known, format_seconds
from zbroker.cli.help import epilog
from zbroker.cli.parsing import TransactionalId, json_option, with_admin, yes_option
from zbroker.cli.terminal import confirm, print_info, print_json, print_list

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin

_id_argument = click.argument("name", metavar="ID", type=TransactionalId())


@click.group(cls=CommandGroup, epilog=epilog("zbroker transaction list"))
def transaction() -> None:
    """List, describe and abort transactions."""


@transaction.command("list", epilog=epilog("zbroker transaction list", "zbroker transaction list --all --json"))
@click.option("--all", "idle", is_flag=True, help="Also list the ids that have no open transaction.")
@json_option
@with_admin
def list_transactions(admin: Admin, idle: bool, as_json: bool) -> None:
    """List unfinished transactions.

    On a terminal, this prints a table. In a pipe, it prints only the transactional ids, one per line.
    """
    # A list has no partitions, and whoever was sent here knows only the topic that is held back.
    listed = admin.transactions(idle=idle)
    described = [one if one.state == "idle" else admin.describe_transaction(one.name) for one in listed]
    print_list(
        [one for one in described if idle or one.state != "idle"],
        as_json,
        ["id", "state", "age", "timeout", "topics"],
        lambda one: [
            one.name,
            one.state,
            format_known(one.age, format_seconds, "-"),
            format_seconds(one.timeout),
            ", ".join(sorted({topic for topic, _ in one.partitions})) or "-",
        ],
        numbers=("age", "timeout"),
        empty=("there are no transactional ids" if idle else "no transaction is open; --all lists idle ids too")
        + ". With keys, you see only the ids on which you have a right",
    )


@transaction.command(epilog=epilog("zbroker transaction describe billing-1"))
@_id_argument
@json_option
@with_admin
def describe(admin: Admin, name: str, as_json: bool) -> None:
    """Show a transaction, with its partitions and groups."""
    found = admin.describe_transaction(name)
    if as_json:
        print_json(found)
        return
    facts = [
        ("id", found.name),
        ("state", found.state if found.age is None else f"{found.state}, begun {format_seconds(found.age)} ago"),
        ("timeout", format_seconds(found.timeout)),
        ("producer", f"{found.producer_id}, epoch {found.producer_epoch}"),
        ("last outcome", found.last_outcome or "-"),
        ("partitions", ", ".join(f"{topic}/{number}" for topic, number in found.partitions) or "-"),
        ("groups", ", ".join(found.groups) or "-"),
    ]
    for line in align_facts(facts):
        click.echo(line)


@transaction.command(epilog=epilog("zbroker transaction abort billing-1"))
@_id_argument
@yes_option
@json_option
@with_admin
def abort(admin: Admin, name: str, yes: bool, as_json: bool) -> None:
    """Abort an open transaction that blocks readers.

    Its records and offsets are discarded. Its producer gets an error, and can begin a new transaction.
    """
    found = admin.describe_transaction(name)
    if found.state == "open":
        confirm(lambda: f"abort the transaction of {name}, and discard its records?", yes=yes)
    admin.abort_transaction(found)
    if as_json:
        print_json(found)
    print_info(f"aborted the transaction of {name}")
