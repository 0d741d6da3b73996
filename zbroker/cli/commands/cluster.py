"""`zbroker cluster`: shows how a cluster and its nodes are, drains and forgets nodes, and changes the voters.

The nodes say what is wrong with the cluster. This module adds which nodes did not answer the command itself.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import click

from zbroker.cli.commands.cluster_deploy import deploy
from zbroker.cli.commands.cluster_init import init
from zbroker.cli.commands.cluster_moves import rebalance, remove
from zbroker.cli.errors import CommandGroup, error_sentence
from zbroker.cli.formatting import (
    align_facts,
    align_table,
    escape_text,
    format_count,
    format_known,
    format_seconds,
    format_size,
    format_timestamp,
    rich_table,
)
from zbroker.cli.help import epilog
from zbroker.cli.parsing import SECONDS, NodeName, check_exclusive, json_option, watch_option, with_admin
from zbroker.cli.terminal import on_terminal, print_info, print_json, print_json_line, print_line, print_table, watch
from zbroker.client.causes import group_by_cause, needs_services
from zbroker.client.empty_nodes import rebalance_hint
from zbroker.client.reachability import down_nodes, unreachable_nodes
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.shared.placement.machines import count_machines, group_by_host

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.admin.operations import VoterAction
    from zbroker.client.records import (
        ClusterDescription,
        NodeDescription,
        PartitionDescription,
        ServiceDescription,
        UnhealthyPartition,
    )

WAIT_PAUSE_S = 0.3
"""Seconds between two looks of `cluster status --wait`."""
COPIES_BEGIN_S = 15.0
"""For how long it waits for copies to begin in a healthy cluster. They may be waiting for room."""

PARTITIONS_MAX = 50
"""Unhealthy partitions that are listed. The others are only counted."""

_HIDDEN_PROBLEM = "the cluster has a problem; run this command with an administrator's key to see which"
_NUMBERS = ("clients", "leads", "keeps", "size", "free", "level")


@click.group(cls=CommandGroup, epilog=epilog("zbroker cluster status"))
def cluster() -> None:
    """Set up a cluster, show its state, and manage its nodes."""


cluster.add_command(init)
cluster.add_command(deploy)
cluster.add_command(rebalance)
cluster.add_command(remove)


# Status -------------------------------------------------------------------------------------------


@cluster.command(
    epilog=epilog(
        "zbroker cluster status",
        "zbroker cluster status --wait",
        "zbroker cluster status --watch",
        "zbroker cluster status --watch 5 --json --servers node2:5550",
    )
)
@watch_option
@click.option(
    "--wait",
    metavar="[SECONDS]",
    is_flag=False,
    flag_value="60",
    type=SECONDS,
    help="Wait until the cluster is healthy, for at most 60 seconds, or SECONDS. Meanwhile, show what is wrong.",
)
@json_option
@with_admin
def status(admin: Admin, watch: float | None, wait: float | None, as_json: bool) -> None:
    """Show problems, nodes and unhealthy partitions.

    It shows how to fix each problem, and how many more machines the cluster can lose.

    The exit status is 0 if the cluster is healthy: all nodes are up and answer, all replicas are in sync, and no
    finding is unhealthy. Otherwise it is 1. It is the same for every user, but only administrators see the findings.
    """
    check_exclusive(watch=watch, wait=wait)
    found = admin.cluster() if wait is None else _wait_until_well(admin, wait)
    if wait is None and unreachable_nodes(found):
        found = admin.cluster()  # a node that was only busy answers now
    if watch is not None:
        _watch_status(admin, found, watch, as_json)
    elif as_json:
        print_json(found)
    else:
        _print_status(found, _services(admin, found))
    if unhealthy_reasons(found):
        raise SystemExit(1)


def _services(admin: Admin, found: ClusterDescription) -> Sequence[ServiceDescription]:
    """Returns the services if they help to find a cause. Without them, more findings stand alone."""
    with contextlib.suppress(ZBrokerError):
        return admin.services() if needs_services(found) else ()
    return ()


def _wait_until_well(admin: Admin, seconds: float) -> ClusterDescription:
    """The cluster when all is well, or when the time is up. Says what it waits for whenever that changes.

    Raises:
        ZBrokerError: the time is up, and no server answered the last time.
    """
    deadline, said = time.monotonic() + seconds, ""
    unhealthy_at = time.monotonic()
    while True:
        try:
            found = admin.cluster()
            reasons = unhealthy_reasons(found)
        except ZBrokerError as error:
            if time.monotonic() >= deadline:
                raise
            reasons = [error_sentence(error)]
        else:
            if reasons:
                unhealthy_at = time.monotonic()
            elif time.monotonic() < unhealthy_at + COPIES_BEGIN_S:
                reasons = ["topics are about to be copied" for each in found.findings if each.code == "lacks_replicas"]
            if not reasons or time.monotonic() >= deadline:
                return found
        if reasons[0] != said:
            said = reasons[0]
            print_info(f"waiting: {said}")
        time.sleep(WAIT_PAUSE_S)


def _watch_status(admin: Admin, found: ClusterDescription, pause: float, as_json: bool) -> None:
    in_place = on_terminal() and not as_json
    with _live_screen() if in_place else contextlib.nullcontext(_print_status_with_time) as show:
        for latest in itertools.chain([found], watch(admin.cluster, pause)):
            if latest is not None and as_json:
                print_json_line(latest)
            elif latest is not None:
                show(latest, _services(admin, latest))


def _print_status(found: ClusterDescription, services: Sequence[ServiceDescription]) -> None:
    for line in _summary_lines(found, services):
        click.echo(line)
    for columns, rows in _tables(found):
        click.echo()
        print_table(columns, rows, numbers=_NUMBERS)


def _print_status_with_time(found: ClusterDescription, services: Sequence[ServiceDescription]) -> None:
    click.echo(format_timestamp(now_ms()))
    for line in status_lines(found, services):
        click.echo(f"  {line}".rstrip())
    click.echo()


@contextlib.contextmanager
def _live_screen() -> Iterator[Callable[[ClusterDescription, Sequence[ServiceDescription]], None]]:
    """Yields a function that draws a status over the one before it."""
    from rich.console import Console, Group
    from rich.live import Live
    from rich.text import Text

    def show(found: ClusterDescription, services: Sequence[ServiceDescription]) -> None:
        summary = [Text.from_ansi(line) for line in _summary_lines(found, services)]
        tables = [rich_table(columns, rows, _NUMBERS) for columns, rows in _tables(found)]
        live.update(Group(*summary, "", *tables), refresh=True)

    with Live(console=Console(), auto_refresh=False, vertical_overflow="crop") as live:
        yield show


def status_lines(found: ClusterDescription, services: Sequence[ServiceDescription] = ()) -> Iterator[str]:
    """The whole status in aligned lines. In a pipe, `click.echo` removes the colours."""
    yield from _summary_lines(found, services)
    for columns, rows in _tables(found):
        yield ""
        yield from align_table(columns, rows, _NUMBERS)


def _summary_lines(found: ClusterDescription, services: Sequence[ServiceDescription]) -> Iterator[str]:
    """Yields the problems, each with its command and its consequences, and what holds of the cluster as a whole."""
    problems = [(cause.sentence, cause.command, rest) for cause, rest in group_by_cause(found, services).items()]
    problems += [(sentence, "", []) for sentence in unreachable_nodes(found).values()]
    if found.has_unhealthy_finding and not found.findings:
        problems.append((_HIDDEN_PROBLEM, "", []))
    for sentence, command, consequences in problems:
        yield f"{click.style('!', fg='red', bold=True)} {escape_text(sentence)}"
        if command:
            yield f"  {click.style(escape_text(command), bold=True)}"
        for finding in consequences:
            yield f"  - {escape_text(finding.sentence)}"
            if finding.command not in ("", command):
                yield f"    {escape_text(finding.command)}"
    if problems:
        yield ""
    yield from align_facts(_cluster_facts(found))


def unhealthy_reasons(found: ClusterDescription) -> list[str]:
    """Why a cluster is not well: a node is down or does not answer, a replica is not in sync, a voter is missing."""
    reasons = [finding.sentence for finding in found.findings if finding.unhealthy]
    reasons += unreachable_nodes(found).values()
    if reasons:
        return reasons
    reasons = [f"{name} is down" for name in down_nodes(found)]
    if found.controller is None:
        reasons.append("there is no controller")
    short = _count_partitions(found, lambda part: part.under_replicated or part.leader is None)
    if short:
        reasons.append(f"{short} not in sync")
    return reasons or ([_HIDDEN_PROBLEM] if found.has_unhealthy_finding else [])


def _cluster_facts(found: ClusterDescription) -> list[tuple[str, str]]:
    """What holds of the cluster as a whole. Problems that it does not have are left out."""
    nodes = found.nodes
    down = down_nodes(found)
    up = f"{len(nodes) - len(down)} of {len(nodes)} up"
    machines = _count_machines(nodes)
    if machines < len(nodes):
        up += f", on {format_count(machines, 'machine')}"
    can_lose = ""
    findings = ""
    if found.can_lose is not None:
        number = format_count(found.can_lose, "more machine") if found.can_lose else "no machine"
        can_lose = f"{number}: {found.limited_by}"
    elif found.controller and not found.findings:
        findings = "unknown: they require an administrator's key"
    facts = [
        ("cluster", f"{found.name} ({found.id})"),
        ("controller", found.controller or "none"),
        ("nodes", f"{up}; down: {', '.join(down)}" if down else up),
        ("voters", ", ".join(node.name for node in nodes if node.voter)),
        ("can lose", can_lose),
        *((f"rack {rack}", f"cannot be lost: {why}" if why else "can be lost") for rack, why in found.rack_losses),
        ("findings", findings),
        ("feature level", _feature_level(found)),
        ("topics", f"{found.topics:,}"),
        ("under-replicated", _count_partitions(found, lambda part: part.under_replicated) or "0 partitions"),
        ("without leader", _count_partitions(found, lambda part: part.leader is None)),
        ("moving", _count_partitions(found, lambda part: part.moving)),
        ("balance", rebalance_hint(found)),
        ("unclean election", _count_partitions(found, lambda part: part.unclean)),
        ("disk full", ", ".join(node.name for node in nodes if node.disk_full)),
    ]
    return [(name, value) for name, value in facts if value]


def _count_machines(nodes: Sequence[NodeDescription]) -> int:
    """Returns how many machines the nodes are on. Their own addresses count, not those that they advertise."""
    hosts = {node.name: node.own.rpartition(":")[0].strip("[]") if node.own else node.host for node in nodes}
    return count_machines(group_by_host(hosts), hosts)


def _feature_level(found: ClusterDescription) -> str:
    """Returns the cluster's level, with a hint if all nodes know a higher level."""
    from zbroker.protocol.features import FEATURE_LEVEL

    if not found.feature_level:
        return ""
    known = min((node.feature_level or 0 for node in found.nodes), default=0)
    if known <= found.feature_level or known < FEATURE_LEVEL:
        return str(found.feature_level)
    return f"{found.feature_level}; all nodes know {known}, and `zbroker cluster finish-upgrade` raises it"


def _count_partitions(found: ClusterDescription, condition: Callable[[UnhealthyPartition], bool]) -> str:
    """How many partitions meet a condition, or nothing if none does."""
    number = sum(map(condition, found.unhealthy))
    return format_count(number, "partition") if number else ""


def _tables(found: ClusterDescription) -> Iterator[tuple[Sequence[str], list[list[str]]]]:
    """Columns and rows of the nodes, and of the unhealthy partitions if there are any."""
    columns = (
        "node",
        "role",
        "address",
        "state",
        "up",
        "clients",
        "leads",
        "keeps",
        "size",
        "free",
        "software",
        "level",
    )
    down = down_nodes(found)
    yield columns, [_node_row(node, node.name == found.controller, is_down=node.name in down) for node in found.nodes]
    if found.unhealthy:
        rows = [_partition_row(part) for part in found.unhealthy[:PARTITIONS_MAX]]
        more = len(found.unhealthy) - PARTITIONS_MAX
        if more > 0:
            rows.append([f"and {more:,} more", "", "", "", ""])
        yield ("partition", "leader", "replicas", "not in sync", "state"), rows


def _node_row(node: NodeDescription, controls: bool, *, is_down: bool) -> list[str]:
    from zbroker.base.units import Address

    state = ["down" if is_down else "up"]
    state += ["drained"] if node.drained else []
    state += ["leaving"] if node.leaving else []
    state += ["disk full"] if node.disk_full else []
    return [
        node.name,
        "controller" if controls else "voter" if node.voter else "-",
        str(Address(node.host, node.port)) + (f" ({node.own})" if node.own else ""),
        ", ".join(state),
        format_known(node.uptime, format_seconds),
        format_known(node.clients, "{:,}".format),
        format_known(node.leading, "{:,}".format),
        format_known(node.partitions, "{:,}".format),
        format_known(node.size, format_size),
        format_known(node.disk_free, format_size),
        node.software or "?",
        format_known(node.feature_level, str),
    ]


def _partition_row(part: UnhealthyPartition) -> list[str]:
    state = []
    if part.leader is None:
        awaited = " and ".join(awaited_replicas(part))
        state.append(f"no leader: waits for {awaited}" if awaited else "no leader")
    if part.unclean:
        lost = f": may have lost records from offset {part.lost_from} on" if part.lost_from is not None else ""
        state.append(f"unclean election{lost}")
    if part.under_replicated:
        state.append("under-replicated")
    if part.moving:
        state.append("moving")
    return [
        f"{part.topic}/{part.partition}",
        part.leader or "none",
        ",".join(part.replicas),
        ",".join(part.missing) or "-",
        ", ".join(state),
    ]


def awaited_replicas(part: UnhealthyPartition | PartitionDescription) -> list[str]:
    """What a partition without leader waits for: nodes, or the disks that they had."""
    return [f"{node}'s old disk" if node in part.lost_disks else node for node in part.waiting_for]


# Events -------------------------------------------------------------------------------------------


@cluster.command(epilog=epilog("zbroker cluster events", "zbroker cluster events --follow --json"))
@click.option("--follow", is_flag=True, help="Keep showing new events as they happen, until Ctrl-C.")
@json_option
@with_admin
def events(admin: Admin, follow: bool, as_json: bool) -> None:
    """Show what has happened to nodes and topics.

    Each event is a line, the oldest first. Times are in UTC, by the controller's clock.
    """
    for event in (one for overview in admin.watch() for one in overview.events) if follow else admin.events():
        if as_json:
            print_json_line(event)
        else:
            click.echo(f"{format_timestamp(event.time)}  {escape_text(event.sentence)}")


# Nodes and voters ---------------------------------------------------------------------------------


@cluster.command(epilog=epilog("zbroker cluster drain node2", "zbroker cluster drain node2 --undo"))
@click.argument("node", type=NodeName())
@click.option("--undo", is_flag=True, help="Let the node lead partitions again.")
@with_admin
def drain(admin: Admin, node: str, undo: bool) -> None:
    """Move all leaders away from a node.

    Do this before you stop or repair its machine. The node keeps its replicas in sync. It stays drained until --undo,
    even if it restarts.
    """
    leading = admin.drain(node, undo=undo)
    if undo:
        print_info(f"{node} may lead again")
    elif leading:
        print_info(
            f"drained {node}, which still leads {format_count(leading, 'partition')}: no other replica is in sync"
        )
    else:
        print_info(f"drained {node}: it leads no partitions")


@cluster.command("add-voter", epilog=epilog("zbroker cluster add-voter node4"))
@click.argument("node", type=NodeName())
@with_admin
def add_voter(admin: Admin, node: str) -> None:
    """Let a node vote for the controller.

    Use an odd number of voters: three or five. With an even number, the cluster survives no more failures than with one
    voter fewer.
    """
    _change_voter(admin, node, "add")


@cluster.command("remove-voter", epilog=epilog("zbroker cluster remove-voter node1"))
@click.argument("node", type=NodeName())
@with_admin
def remove_voter(admin: Admin, node: str) -> None:
    """Stop a node from voting for the controller.

    The node keeps its partitions.
    """
    _change_voter(admin, node, "remove")


@cluster.command("replace-voter", epilog=epilog("zbroker cluster replace-voter node2"))
@click.argument("node", type=NodeName())
@with_admin
def replace_voter(admin: Admin, node: str) -> None:
    """Let a voter vote with a new disk.

    Use this if the voter's machine or disk is lost. Start the node on an empty data folder, before this command or
    after it. It votes once it has caught up. Never do this if the old disk may come back.
    """
    _change_voter(admin, node, "replace")


def _change_voter(admin: Admin, node: str, action: VoterAction) -> None:
    voters = admin.change_voters(node, action)
    if action == "remove":
        done = "no longer votes"
    elif node not in voters:
        done = "votes as soon as its new disk has caught up"
    else:
        done = "votes" if action == "add" else "votes with its new disk"
    print_info(f"{node} {done}; voters are {', '.join(voters)}")


@cluster.command("finish-upgrade", epilog=epilog("zbroker cluster finish-upgrade"))
@with_admin
def finish_upgrade(admin: Admin) -> None:
    """Turn on all features of this version.

    An upgraded cluster keeps its feature level, so that you can downgrade to the older version. This command raises the
    level, and cannot be undone. All nodes must be up and upgraded.

    It also lists the topics and queues that lose records by a default of 0.25, with the commands that change that. It
    changes no setting itself, and may be run again.
    """
    from zbroker.cli.former_defaults import find_former_defaults
    from zbroker.protocol.features import KEEP_LEVEL

    before = admin.cluster()
    print_info(f"the cluster is at feature level {admin.finish_upgrade()}")
    if len(before.nodes) == 1 and before.topics and (before.feature_level or KEEP_LEVEL) < KEEP_LEVEL:
        print_info("the present topics keep their one replica if you add nodes; then run this command again")
    for sentence, commands in find_former_defaults(admin.overview(), admin.queues()):
        print_info(f"{sentence}, run:")
        for command in commands:
            print_line(command)


@cluster.command("forget-node", epilog=epilog("zbroker cluster forget-node node4"))
@click.argument("node", type=NodeName())
@with_admin
def forget_node(admin: Admin, node: str) -> None:
    """Forget a stopped node that keeps nothing.

    This is the last step of `zbroker cluster remove`, which does the other steps too.

    The node must be down, keep no partitions (see `zbroker topic move`) and not vote (see `zbroker cluster
    remove-voter`). Its data folder cannot be used any more, but the node can join again with an empty folder. A node
    that is down is removed automatically if no other node's configuration lists it. Update key files that list only
    this node with `zbroker key refresh`.
    """
    admin.forget_node(node)
    print_info(f"removed {node} from the cluster; remove it from the other nodes' configuration, too")


@cluster.command(
    "accept-loss",
    epilog=epilog(
        "zbroker cluster accept-loss --servers node1:5550",
        "zbroker cluster accept-loss --servers node1:5550 --yes",
    ),
)
@click.option("--yes", is_flag=True, help="Make the change. Without this, only show what would be lost.")
@with_admin
def accept_voter_loss(admin: Admin, yes: bool) -> None:
    """Continue without voters that are permanently lost.

    Use this if the cluster has no controller because a majority of the voters will never come back. Pass a remaining
    node as --servers. If all nodes were restored from copies, pass the node with the newest data. Everything that only
    the lost nodes had is lost. Never do this if you can still start them. This cannot be undone.
    """
    left, lost = admin.recover_quorum(accept=yes)
    here, gone = ", ".join(left), ", ".join(lost)
    if not yes:
        raise InvalidRequest(
            f"{gone} would be given up permanently. You would lose all records that {here} does not have, and the "
            "latest changes of topics; their data folders could not be used any more. Start them if you can; if not, "
            "use --yes"
        )
    # The lost nodes get their votes back by themselves, as far as that lets the cluster lose more machines.
    print_info(
        f"{here} went on without {gone}; start {'it' if len(lost) == 1 else 'them'} again on empty data folders, and "
        "`zbroker cluster status --wait` shows when the cluster is healthy"
    )
