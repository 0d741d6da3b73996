"""Lists, restarts, stops and starts services, as operations of the admin client (see `operations`).

A *copy* is a service on one node. Each node answers for its own copies, even without a controller, so all nodes are
asked. If a node does not answer, the copies that the other nodes expect there get the state "unknown". A stop is stored
in the metadata, so that it outlasts restarts. The client then polls the nodes until each has ended its copy.
"""

from __future__ import annotations

import time
from collections.abc import Collection

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.base.units import Address
from zbroker.client.admin.operations import ask, new_request_id, optional_request, send_all
from zbroker.client.records import ServiceDescription
from zbroker.errors import Forbidden, InvalidRequest, WaitTimedOut
from zbroker.protocol import messages
from zbroker.shared.topics import did_you_mean

POLL_S = 0.2
SILENCE_S = 3.0
"""How long a stop waits for nodes that do not answer, once all other copies have ended."""


async def services() -> list[ServiceDescription]:
    """See `Admin.services`."""
    nodes = await _nodes()
    return await _copies(nodes, messages.DescribeServices())


async def describe_service(name: str) -> list[ServiceDescription]:
    """See `Admin.describe_service`."""
    nodes = await _nodes()
    return await _copies_of(name, nodes)


async def restart_service(name: str, node: str | None) -> list[str]:
    """See `Admin.restart_service`."""
    nodes = await _nodes()
    copies = [copy for copy in (await _copies_of(name, nodes)) if node in (None, copy.node)]
    if not copies:
        raise InvalidRequest(f"the service {name!r} has no copy on a node {node!r}")
    if any(copy.state in ("stopping", "stopped") for copy in copies):
        raise InvalidRequest(f"the service {name!r} is stopped; start it with `{command_line('service start', name)}`")
    restarted = []
    for copy in copies:
        if copy.state not in ("standby", "unknown"):
            address = Address(nodes[copy.node].host, nodes[copy.node].port)
            # One attempt, since a second one could restart the service twice.
            reply = await ask(messages.RestartService(name=name), messages.RestartServiceReply, address, attempts=1)
            if reply.restarted:
                restarted.append(copy.node)
    if not restarted:
        states = ", ".join(f"{copy.state} on {copy.node}" for copy in copies)
        raise InvalidRequest(f"nothing was restarted: the service {name!r} is {states}")
    return restarted


async def stop_service(name: str, wait: float) -> None:
    """See `Admin.stop_service`."""
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not wait >= 0:
        raise InvalidRequest(f"wait is a number of seconds from 0 on, not {wait!r}")
    nodes = await _nodes()
    copies = await _copies_of(name, nodes)
    await _stop(name, copies, nodes, wait)


async def restore_stop(name: str, wait: float) -> None:
    """Stops a service, even if no node's file has its entry yet."""
    nodes = await _nodes()
    copies = await _copies(nodes, messages.DescribeServices(name=name))
    await _stop(name, copies, nodes, wait)


async def stopped_services() -> list[str]:
    """Returns the names of the stopped services."""
    reply = await ask(messages.DescribeServices(), messages.DescribeServicesReply)
    return reply.stopped


async def _stop(name: str, copies: list[ServiceDescription], nodes: dict[str, messages.Node], wait: float) -> None:
    await ask(messages.StopService(name=name, request_id=new_request_id()), messages.StopServiceReply)
    deadline = time.monotonic() + wait
    heard_at = time.monotonic()
    remaining = {copy.node: copy.state for copy in copies}
    while remaining := (await _not_stopped(name, remaining.keys(), nodes)):
        now = time.monotonic()
        if set(remaining.values()) != {"unknown"}:
            heard_at = now
        if now >= min(deadline, heard_at + SILENCE_S):
            raise _unconfirmed_stop(name, remaining)


async def _not_stopped(name: str, expected: Collection[str], nodes: dict[str, messages.Node]) -> dict[str, str]:
    """Returns the state of each copy that is not known to be stopped, by node. Asks the nodes after a pause."""
    requests = [optional_request(messages.DescribeServices(name=name), node) for node in nodes.values()]
    outcomes = await send_all(replace(request, delay=POLL_S) for request in requests)
    states = dict.fromkeys(expected, "unknown")
    for outcome in outcomes:
        if isinstance(outcome, messages.DescribeServicesReply):
            states[outcome.node] = next((copy.shown_state for copy in outcome.services), "stopped")
    return {node: state for node, state in sorted(states.items()) if state != "stopped"}


def _unconfirmed_stop(name: str, states: dict[str, str]) -> WaitTimedOut:
    reasons = {
        "unknown": "does not answer, so its copy may run until the node reaches the cluster again",
        "stopping": "still waits for its copy to end",
    }
    clauses = [f"{node} {reasons.get(state, 'does not know of the stop')}" for node, state in states.items()]
    return WaitTimedOut(
        f"the stop of the service {name!r} is stored, but {'; '.join(clauses)}. "
        f"`{command_line('service describe', name)}` shows each copy",
        nodes=list(states),
    )


async def start_service(name: str) -> None:
    """See `Admin.start_service`."""
    if name not in (await stopped_services()):
        await describe_service(name)  # refuses an unknown name
    await ask(messages.StartService(name=name, request_id=new_request_id()), messages.StartServiceReply)


async def _nodes() -> dict[str, messages.Node]:
    reply = await ask(messages.Metadata(topics=[]), messages.MetadataReply)
    return {node.name: node for node in reply.nodes}


async def _copies_of(name: str, nodes: dict[str, messages.Node]) -> list[ServiceDescription]:
    if name:
        copies = await _copies(nodes, messages.DescribeServices(name=name, include_output=True))
        if copies:
            return copies
    names = sorted({copy.name for copy in (await _copies(nodes, messages.DescribeServices()))})
    raise InvalidRequest(f"there is no service {name!r}{did_you_mean(name, names) if names else ''}")


async def _copies(nodes: dict[str, messages.Node], request: messages.DescribeServices) -> list[ServiceDescription]:
    # Each node gets its own message, because sending sets the correlation number.
    outcomes = await send_all(optional_request(replace(request), node) for node in nodes.values())
    replies = [outcome for outcome in outcomes if isinstance(outcome, messages.DescribeServicesReply)]
    if not replies:
        for outcome in outcomes:
            if isinstance(outcome, Forbidden):
                raise outcome
        replies.append(await ask(request, messages.DescribeServicesReply))  # with the client's whole timeout
    answered = {reply.node for reply in replies}
    copies = {(copy.name, reply.node): _describe(copy, reply.node) for reply in replies for copy in reply.services}
    for reply in replies:
        for node in reply.others.keys() - answered:
            for name in reply.others[node]:
                if request.name in ("", name):
                    copies[name, node] = ServiceDescription(name, node, "unknown")
    return [copies[key] for key in sorted(copies)]


def _describe(copy: messages.ServiceCopy, node: str) -> ServiceDescription:
    return ServiceDescription(
        name=copy.name,
        node=node,
        state=copy.shown_state,
        pid=copy.pid,
        age=copy.age / 1000,
        restarts=copy.restarts,
        last_exit=copy.last_exit,
        last_status=copy.last_status,
        last_exit_ago=_to_seconds(copy.last_exit_ago),
        one_of=copy.one_of,
        schedule=copy.schedule,
        next_run=copy.next_run,
        last_success=copy.last_success,
        bridges={name: _to_seconds(ago) for name, ago in copy.bridges.items()},
        output=tuple(copy.output),
        waiting={name: waited / 1000 for name, waited in copy.waiting.items()},
        waiting_causes=copy.waiting_causes,
        waiting_reasons=copy.waiting_reasons,
        groups=copy.groups,
        reads=copy.reads,
        writes=copy.writes,
    )


def _to_seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
