"""`zbroker cluster rebalance` and `remove`: show a plan, start it, and follow it. The cluster does the moves."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from zbroker.cli.formatting import format_count, format_size
from zbroker.cli.help import epilog
from zbroker.cli.parsing import NodeName, with_admin
from zbroker.cli.terminal import Interrupted, can_ask, confirm, print_info, print_table, progress_bar, watch
from zbroker.errors import InvalidRequest

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.records import MovePlan, MoveProgress

WAIT_PAUSE_S = 1.0
"""Seconds between two looks at the progress. Each look has every node list its logs, while the moves keep it busy."""

_yes_option = click.option("--yes", is_flag=True, help="Do not ask. A script is never asked.")
_wait_option = click.option("--wait", is_flag=True, help="Show the progress and the time left, until the end.")
_cancel_option = click.option(
    "--cancel", is_flag=True, help="Stop the moves. Partitions that have moved already stay where they are."
)


@click.command(epilog=epilog("zbroker cluster rebalance --wait", "zbroker cluster rebalance --cancel"))
@_yes_option
@_wait_option
@_cancel_option
@with_admin
def rebalance(admin: Admin, yes: bool, wait: bool, cancel: bool) -> None:
    """Spread all topics evenly over the nodes.

    Run this after you have added nodes. It shows each node's share before and after, and asks. The topics stay in use,
    and the cluster finishes the moves even if this command ends.
    """
    if cancel:
        _cancel_rebalance(admin)
    elif wait and not yes and admin.moves().partitions:
        print_info("following the running moves, without a new plan")
    else:
        _start_rebalance(admin, asks=not yes and can_ask())
    progress = admin.moves()
    if wait:
        _wait(admin, progress, lambda now: not now.partitions)
        print_info("no partition is moving")
    elif progress.partitions:
        follow = "status --watch" if cancel else "rebalance --wait"
        print_info(f"{_describe(progress)}; follow the progress with `zbroker cluster {follow}`")


def _start_rebalance(admin: Admin, *, asks: bool) -> None:
    plan = admin.rebalance(dry_run=asks)
    for node in plan.short_of_space:
        print_info(f"{node} gets less than its share, since more would not fit on its disk; free some space there")
    if not plan.partitions:
        print_info("nothing more to move")
        return
    _print_plan(plan)
    if asks:
        confirm(lambda: "start these moves?")
        admin.rebalance()  # plans again, since disks may have filled while the question was open


def _cancel_rebalance(admin: Admin) -> None:
    progress = admin.moves()
    if progress.partitions:
        admin.cancel_moves()
    print_info("cancelled the moves" if progress.partitions else "nothing to cancel")
    for node in progress.leaving:
        print_info(f"the removal of {node} goes on; `zbroker cluster remove {node} --cancel` stops it")


@click.command(epilog=epilog("zbroker cluster remove node4 --wait", "zbroker cluster remove node4 --cancel"))
@click.argument("node", type=NodeName())
@_yes_option
@_wait_option
@_cancel_option
@with_admin
def remove(admin: Admin, node: str, yes: bool, wait: bool, cancel: bool) -> None:
    """Move everything off a node, and remove it.

    The node may be up or down. This shows the plan, and asks. The cluster then moves the node's replicas, hands over
    its vote, and forgets it, even if this command ends. The node stops, and its data folder cannot be used any more.
    Key files list the nodes, so update older key files with `zbroker key refresh` first.

    Even with --yes, this refuses if the remaining nodes, disks or voters would not suffice, or if the node may have the
    only copy of committed records.
    """
    if cancel:
        admin.cancel_moves(node)
        print_info(f"{node} stays in the cluster")
        if wait:
            _wait(admin, admin.moves(), lambda now: not now.partitions)
        return
    if node not in admin.moves().leaving:
        _start_removal(admin, node, asks=not yes and can_ask())
    last_steps = "disable its systemd unit, delete it from cluster.yaml and from clients' servers, and deploy"
    if not wait:
        print_info(f"{node} is being removed. Once `zbroker cluster status` no longer lists it, {last_steps}")
        return
    progress = _wait(admin, admin.moves(), lambda now: node not in now.leaving)
    if node in progress.nodes:
        raise click.ClickException(f"the removal was cancelled, and {node} stays in the cluster")
    print_info(f"removed {node}; {last_steps}")


def _start_removal(admin: Admin, node: str, *, asks: bool) -> None:
    if _has_key_files(admin):  # said first, because a script's removal starts with its plan
        print_info(
            f"a device whose key file lists only {node} cannot connect once {node} is removed: run `zbroker key "
            "refresh FILE` for each key file that is older than the remaining nodes, and copy it to its device"
        )
    from zbroker.shared.topics import DEFAULT_REPLICAS

    plan = admin.remove_node(node, dry_run=asks)
    _print_plan(plan)
    print_info(f"the voters will be {', '.join(plan.voters)}")
    if (remaining := len(plan.after) - 1) < DEFAULT_REPLICAS:
        print_info(f"topics that follow the cluster will have only {format_count(remaining, 'replica')}")
    if plan.services:
        print_info(f"only {node} has these services, so give them another node: {', '.join(plan.services)}")
    if plan.mqtt_addresses is None:
        print_info(f"{node} is down: look in its file for services and MQTT addresses that no other node has")
    elif plan.mqtt_addresses:
        addresses = ", ".join(plan.mqtt_addresses)
        print_info(f"only {node} has these MQTT addresses, so give their devices another address: {addresses}")
    if asks:
        confirm(lambda: f"remove {node} permanently?")
        admin.remove_node(node)


def _has_key_files(admin: Admin) -> bool:
    """Returns whether any user has a key file. The cluster does not know which nodes such a file lists."""
    try:
        return any(user.keys for user in admin.users())
    except InvalidRequest:
        return False  # the cluster has no keys


def _print_plan(plan: MovePlan) -> None:
    rows = []
    for node, before in plan.before.items():
        after = plan.after[node]
        partitions = f"{before.partitions:,} -> {after.partitions:,}"
        leaders = f"{before.leaders:,} -> {after.leaders:,}"
        rows.append([node, partitions, leaders, f"{format_size(before.size)} -> {format_size(after.size)}"])
    print_table(("node", "partitions", "leaders", "size"), rows)
    print_info(f"the plan moves {format_count(plan.partitions, 'partition')}, and copies {format_size(plan.size)}")


def _describe(progress: MoveProgress) -> str:
    if not progress.partitions:
        return "all partitions have moved"
    return f"{format_count(progress.partitions, 'partition')} moving, {format_size(progress.bytes_left)} to copy"


def _wait(admin: Admin, progress: MoveProgress, is_over: Callable[[MoveProgress], bool]) -> MoveProgress:
    """Shows a bar until the wait is over, and names each node that holds the moves up. Returns the last progress."""
    updates = filter(None, watch(admin.moves, WAIT_PAUSE_S))
    total = 1
    named: dict[str, str] = {}
    try:
        with progress_bar() as show:
            while not is_over(progress):
                for node, reason in sorted(progress.waiting_for.items() - named.items()):
                    print_info(f"waiting for {node}, which {reason}: see `zbroker cluster status`, or use --cancel")
                named = progress.waiting_for
                left = progress.bytes_left + progress.partitions  # empty partitions advance the bar too
                total = max(total, left)
                show(_describe(progress), total - left, total)
                progress = next(updates)
    except KeyboardInterrupt:
        raise Interrupted(f"{_describe(progress)}; the cluster carries on unless you use --cancel") from None
    return progress
