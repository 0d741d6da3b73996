"""`zbroker group`: lists, describes, resets and deletes consumer groups.

A group's speed comes from two looks at it: the difference of its committed offsets, over the time between the commits.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.text import command_line
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import align_facts, format_count, format_known, format_record_rate, format_seconds
from zbroker.cli.help import epilog
from zbroker.cli.parsing import (
    START,
    GroupName,
    TopicName,
    WholeNumber,
    check_exclusive,
    json_option,
    watch_option,
    with_admin,
    yes_option,
)
from zbroker.cli.terminal import (
    can_ask,
    confirm,
    on_terminal,
    print_error,
    print_info,
    print_json,
    print_json_line,
    print_list,
    print_table,
    watch,
)
from zbroker.client.catch_up import CatchUpEstimate, estimate_catch_up
from zbroker.client.held_back import open_transaction
from zbroker.formats.times import Start
from zbroker.shared.lag import LOAD_PREFIX

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.records import GroupDescription, OffsetChange

SAMPLE_PAUSE_S = 2.0
"""Seconds between the two looks from which rates are computed. Members commit every second."""
DELETED_TOGETHER = 200

_NUMBERS = ("partition", "offset", "end", "lag", "rate", "members", "partitions", "from", "to", "by", "heard")

_group_argument = click.argument("name", metavar="GROUP", type=GroupName())


@click.group(cls=CommandGroup, epilog=epilog("zbroker group describe invoices"))
def group() -> None:
    """List, describe, reset and delete consumer groups."""


@group.command("list", epilog=epilog("zbroker group list"))
@json_option
@with_admin
def list_groups(admin: Admin, as_json: bool) -> None:
    """List consumer groups.

    On a terminal, this prints a table. In a pipe, it prints only the names, one per line.
    """
    print_list(
        admin.groups(),
        as_json,
        ["group", "state", "members"],
        lambda one: [one.name, one.state, str(one.members)],
        numbers=_NUMBERS,
        empty="there are no groups yet; `zbroker consume TOPIC --group GROUP` creates one",
    )


# Describe -----------------------------------------------------------------------------------------


@group.command(
    epilog=epilog(
        "zbroker group describe invoices",
        "zbroker group describe invoices --watch",
        "zbroker group describe invoices --watch 10 --json",
        "zbroker group describe invoices --max-lag 1000 > /dev/null",
    )
)
@_group_argument
@watch_option
@click.option(
    "--max-lag",
    metavar="N",
    type=WholeNumber(0),
    help="Exit with status 1 if the group is more than N records behind.",
)
@json_option
@with_admin
def describe(admin: Admin, name: str, watch: float | None, max_lag: int | None, as_json: bool) -> None:
    """Show a group's members, offsets and lag.

    It also shows how fast the group reads each partition, and when it will have caught up. To estimate this, it samples
    the committed offsets twice within 2 seconds. --json omits these estimates.
    """
    check_exclusive(watch=watch, max_lag=max_lag is not None)
    before = found = admin.describe_group(name)
    if watch is not None:
        _watch_group(admin, found, watch, as_json)
    elif as_json:
        print_json(found)
    else:
        if found.members and found.lag:
            time.sleep(SAMPLE_PAUSE_S)
            found = admin.describe_group(name)
        _print_group(found, estimate_catch_up(before, found))
    if max_lag is not None and (why := _describe_unreported_app(admin, found) or describe_lag(found, max_lag)):
        raise click.ClickException(f"group {name} {why}")


def _watch_group(admin: Admin, found: GroupDescription, pause: float, as_json: bool) -> None:
    before, looks = found, watch(lambda: admin.describe_group(found.name), pause)
    while True:
        if as_json:
            print_json_line(found)
        else:
            if on_terminal():
                click.clear()
            _print_group(found, estimate_catch_up(before, found))
            click.echo()
        if (latest := next(looks)) is not None:
            before, found = found, latest


def describe_lag(found: GroupDescription, max_lag: int) -> str:
    """Says why a group fails `--max-lag`, as the end of a sentence. Empty if the group passes."""
    unknown = [one for one in found.offsets if one.high_watermark is None]
    behind = found.lag + found.deleted  # or a short retention would hide dead workers
    if behind > max_lag:
        why = f"is {format_count(behind, 'record')} behind, more than {max_lag:,}"
        if found.deleted:
            why += f" ({found.deleted:,} already deleted)"
        if not found.members:
            return f"{why}: it has no members, so start its workers"
        return f"{why}: it is held back by {cause}" if (cause := _held_back_by(found)) else why
    if unknown:
        first, others = unknown[0], len(unknown) - 1
        more = f" and {others} more" if others else ""
        return f"has an unknown lag in {first.topic}/{first.partition}{more}: no leader answers"
    if found.hides_offsets:
        return "has an unknown lag in topics that you may not read: use a key with `--read` on all of its topics"
    if all(one.offset is None for one in found.offsets):
        if not found.members:
            return "has an unknown lag: it has neither offsets nor members, so start its workers"
        if sum(one.high_watermark or 0 for one in found.offsets) > max_lag:
            return "has an unknown lag: its members have not committed any offset"
    return ""


def _describe_unreported_app(admin: Admin, found: GroupDescription) -> str:
    """Says that the lag is unknown if the group belongs to a stream app that has not reported its positions."""
    from zbroker.shared.topics import app_registry

    if found.hides_offsets or any(one.offset is not None for one in found.offsets):
        return ""
    if all(topic.name != app_registry(found.name) for topic in admin.topics()):
        return ""
    return (
        "has an unknown lag: its stream app has not reported any position yet; "
        f"see `{command_line('app show', found.name)}`"
    )


def _held_back_by(found: GroupDescription) -> str:
    """Names an open transaction in the group's partitions, if there is one."""
    held = [(one.topic, one.partition, one.held_back_at) for one in found.offsets if one.held_back_at is not None]
    return open_transaction(*held[0]) if held else ""


def _print_group(found: GroupDescription, estimates: dict[tuple[str, int], CatchUpEstimate]) -> None:
    short = slice(-8, None) if found.assignor == "classic" else slice(8)  # Kafka's ids begin with the client's name
    members = format_count(len(found.members), "member")
    behind = f"{format_count(found.lag, 'record')} behind{_describe_pace(found.lag, estimates)}"
    if found.hides_offsets:
        behind = "unknown: you may not read all of its topics"
    elif all(one.offset is None for one in found.offsets):
        behind = "nothing committed yet" if found.offsets else "nothing read yet"
    facts = [
        ("group", found.name),
        ("state", f"{found.state}, {members}, epoch {found.epoch}, {found.assignor}"),
        ("coordinator", found.coordinator),
        ("in all", behind),
    ]
    if found.deleted:
        facts.append(("deleted", f"{format_count(found.deleted, 'record')} that the group had not committed"))
    if cause := _held_back_by(found):
        facts.append(("held back", f"by {cause}"))
    for line in align_facts(facts):
        click.echo(line)
    if found.members:
        click.echo()
        rows = [
            [
                member.instance or member.client or "-",
                member.id[short],
                member.state,
                str(len(member.assignment)),
                ",".join(member.topics),
                f"{member.heard:.1f}s ago",
            ]
            for member in found.members
        ]
        print_table(["member", "id", "state", "partitions", "topics", "heard"], rows, numbers=_NUMBERS)
    if found.offsets:
        click.echo()
        names = {member.id: member.instance or member.id[short] for member in found.members}
        rows = []
        for one in found.offsets:
            estimate = estimates.get((one.topic, one.partition))
            rows.append(
                [
                    one.topic,
                    str(one.partition),
                    names.get(one.member or "", "-"),
                    format_known(one.offset, unknown="none"),
                    format_known(one.high_watermark),
                    format_known(one.lag),
                    "-" if estimate is None else format_record_rate(estimate.rate),
                    f"missed {one.deleted:,}" if one.deleted else _format_catch_up(one.lag, estimate),
                ]
            )
        columns = ["topic", "partition", "member", "offset", "end", "lag", "rate", "up to date"]
        print_table(columns, rows, numbers=_NUMBERS)


def _format_catch_up(lag: int | None, estimate: CatchUpEstimate | None) -> str:
    if lag == 0:
        return "now"
    if estimate is None or lag is None:
        return "-"
    if estimate.seconds_left is None:
        return "never at this rate"
    return f"in {format_seconds(estimate.seconds_left)}" if estimate.seconds_left else "keeps up"


def _describe_pace(lag: int, estimates: dict[tuple[str, int], CatchUpEstimate]) -> str:
    """How fast the whole group reads. It is up to date when its slowest partition is."""
    if not estimates:
        return ""
    text = f", {format_record_rate(sum(one.rate for one in estimates.values()))}"
    left = [one.seconds_left for one in estimates.values() if one.seconds_left is not None]
    if len(left) < len(estimates):
        return text
    if max(left):
        return f"{text}, up to date in {format_seconds(max(left))}"
    return f"{text}, keeps up" if lag else text


# Reset and delete ---------------------------------------------------------------------------------


@group.command(
    epilog=epilog(
        "zbroker group reset invoices --to earliest",
        "zbroker group reset invoices --to -1h --topic sales --yes",
        "zbroker group reset invoices --shift -100 --topic sales --partition 2 --yes",
    ),
)
@_group_argument
@click.option(
    "--to",
    metavar="WHERE",
    type=START,
    help="The new offsets: earliest, latest, an offset, a time such as 2024-05-31T12:00, or how long ago, such as -1h.",
)
@click.option("--shift", metavar="N", type=int, help="Move each offset forward by N records, or back if N is negative.")
@click.option("--topic", "topics", type=TopicName(), multiple=True, help="Only this topic. Can be repeated.")
@click.option("--partition", type=WholeNumber(0), help="Only this partition of the topic.")
@click.option(
    "--yes", "--execute", "yes", is_flag=True, help="Change the offsets. Without this, only show the changes."
)
@json_option
@with_admin
def reset(
    admin: Admin,
    name: str,
    to: Start | None,
    shift: int | None,
    topics: tuple[str, ...],
    partition: int | None,
    yes: bool,
    as_json: bool,
) -> None:
    """Change a group's committed offsets.

    The group must not have members. Without --yes, the command only shows the changes. On a terminal, it then asks
    whether to make them.

    An offset outside a partition's log is clamped to the log's start or end. Without --topic, the command changes all
    offsets that the group has committed. A new group is created if you name a topic.
    """
    if (to is None) == (shift is None):
        raise click.UsageError("give either --to WHERE or --shift N")
    if partition is not None and len(topics) != 1:
        raise click.UsageError("--partition needs exactly one --topic")
    chosen: Any = list(dict.fromkeys(topics)) or None
    if partition is not None:
        chosen = [(topics[0], partition)]
    target: Any = ("shift", shift) if to is None else to
    changes = admin.reset_group(name, target, chosen, dry_run=not yes)
    if as_json:
        print_json(changes)
    else:
        _print_changes(changes)
    moved = sum(one.before != one.after for one in changes)
    partitions = format_count(moved, "partition")
    if moved and not yes and can_ask():
        confirm(lambda: f"change the offsets of group {name} in {partitions}?")
        # Exactly the offsets that were shown: `--to latest` could mean others by now.
        admin.reset_group(name, {(one.topic, one.partition): one.after for one in changes}, chosen)
        yes = True
    if yes:
        print_info(f"group {name}: {partitions} changed")
    elif moved:
        print_info(f"group {name}: nothing was changed yet; use --yes to change {partitions}")
    else:
        print_info(f"group {name}: it has these offsets already")


def _print_changes(changes: list[OffsetChange]) -> None:
    rows = [
        [
            one.topic,
            str(one.partition),
            format_known(one.before, unknown="none"),
            format_known(one.after, unknown="none"),
            "-" if one.before is None or one.after is None else f"{one.after - one.before:+d}",
        ]
        for one in changes
    ]
    print_table(["topic", "partition", "from", "to", "by"], rows, numbers=_NUMBERS)


@group.command(epilog=epilog("zbroker group delete invoices", "zbroker group delete invoices --topic sales --yes"))
@click.argument("groups", metavar="GROUP...", type=GroupName(), nargs=-1, required=True)
@click.option(
    "--topic", "topics", type=TopicName(), multiple=True, help="Delete only the offsets in this topic. Can be repeated."
)
@yes_option
@with_admin
def delete(admin: Admin, groups: tuple[str, ...], topics: tuple[str, ...], yes: bool) -> None:
    """Delete groups and their offsets.

    A group must not have members. The command warns if it belongs to a view or an app. On a terminal, it asks first.
    Without a terminal, the group of a view that has final rows needs --yes.
    """
    from zbroker.operations.consequences.final_views import final_loss, find_final_views
    from zbroker.operations.consequences.groups import group_deletion_warnings

    names = list(dict.fromkeys(groups))
    readers = [name for name in names if not name.startswith(LOAD_PREFIX)]
    for name in () if topics else readers:
        for sentence in group_deletion_warnings(admin.describe_group(name)):
            print_error(sentence, "warning")
    which = f"group {names[0]}" if len(names) == 1 else format_count(len(names), "group")
    what = f"offsets of {which} in {', '.join(topics)}" if topics else which
    effect = f"Consumers that join {'it' if len(names) == 1 else 'them'} later would start without offsets"
    loss = "" if yes else final_loss(admin._run(find_final_views(readers)))
    confirm(
        lambda: f"delete {what}? {effect if readers else 'The files would be loaded again'}", yes=yes, unnamed_loss=loss
    )
    if topics:
        for name in names:
            gone = admin.delete_offsets(name, topics)
            print_info(f"group {name}: offsets of {format_count(len(gone), 'partition')} deleted")
    else:
        _delete_groups(admin, names)
        print_info(f"deleted {which}")


def _delete_groups(admin: Admin, names: list[str]) -> None:
    """Deletes all groups that can be deleted, and then raises the first error."""
    from zbroker.client.admin.group_operations import delete_groups

    errors = []
    for start in range(0, len(names), DELETED_TOGETHER):
        errors += admin._run(delete_groups(names[start : start + DELETED_TOGETHER]))
        if any(error.retriable for error in errors):
            raise next(error for error in errors if error.retriable)  # the others would wait as long
    if errors:
        if len(names) > 1:
            print_info(f"deleted {len(names) - len(errors):,} of {len(names):,} groups")
        raise errors[0]
