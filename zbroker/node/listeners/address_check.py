"""Warns in the log if others probably cannot reach a node at its configured address.

For example, the address may belong to no interface of this machine, or the node may listen on another one. The node
would then start, and nobody could connect. The check never keeps a node from starting, because NAT, forwarded ports and
names that only other machines know all look like such mistakes. The name is looked up on a thread that nobody waits
for.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence

from zbroker.base.dns import is_numeric, resolve_host
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.node.config import NodeConfig
from zbroker.node.listeners import bind_address
from zbroker.node.listeners.bind_address import ANY, ANY_IPV4
from zbroker.shared.placement.machines import LOCALHOST, plain_host


def start_check(node: NodeConfig, others: Sequence[NodeConfig], listen: str, report: ReportEvent) -> None:
    """Looks at a node's address, and tells the log where it may be wrong.

    Args:
        others: the cluster's other nodes.
        listen: what the node has bound.
    """

    def check() -> None:
        doubt = find_loopback_problem(node, others) or _look_up_and_check(node, listen)
        if doubt:
            report("address_doubt", doubt=doubt)

    threading.Thread(target=check, name="zbroker-own-address", daemon=True).start()


def find_loopback_problem(node: NodeConfig, others: Sequence[NodeConfig]) -> str:
    """Returns a warning if a node's address is loopback although other nodes are on other machines; else nothing."""
    elsewhere = [each for each in others if plain_host(each.address.host) != LOCALHOST]
    if plain_host(node.address.host) != LOCALHOST or not elsewhere:
        return ""
    return (
        f"{node.name} is to be reached at {node.address}, which leads every machine to itself: {elsewhere[0].name}, at "
        f"{elsewhere[0].address}, does not find it there. Give the address of this machine, in all nodes' files"
    )


def _look_up_and_check(node: NodeConfig, listen: str) -> str:
    try:
        hosts = resolve_host(node.address.host)
    except OSError as error:
        return (
            f"{node.name} is to be reached at {node.address}, a name that cannot be resolved here "
            f"({error.strerror or error})"
        )
    own = [host for host in hosts if bind_address.is_local(host)]
    return find_problem(node, listen, hosts, own, bind_address.local_addresses())


def find_problem(
    node: NodeConfig,
    listen: str,
    hosts: Sequence[str],
    local: Sequence[str],
    local_addresses: Sequence[str],
) -> str:
    """What speaks against an address, in words for people; empty where nothing does.

    Args:
        hosts: the numeric addresses that it stands for.
        local: those of them that are this machine's.
        local_addresses: what this machine has.
    """
    shown = str(node.address)
    if not is_numeric(node.address.host):
        shown += f", which is {' and '.join(hosts)} here"
    if not local:
        return (
            f"{node.name} has the address {shown}, which is not an address of this machine "
            f"({', '.join(local_addresses)}). That is fine if NAT or a container forwards it here; otherwise change "
            "`address`"
        )
    if any(_covers(listen, host) for host in local):
        return ""
    return (
        f"{node.name} has the address {shown}, but listens only on {listen}, so nobody can connect: leave out "
        "`listen` to make it listen on its address"
    )


def _covers(listen: str, host: str) -> bool:
    return listen in (ANY, host) or (listen == ANY_IPV4 and ":" not in host)
