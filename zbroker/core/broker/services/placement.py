"""Chooses the node on which each `one_of` service runs. The controller calls these pure functions.

The candidates are the nodes that the service lists and that are available. Nodes on which the service has failed are
avoided; if it has failed on all, it tries the next one every `NEXT_TRY_MS`. Otherwise a service stays where it is,
unless a move evens out the nodes' numbers of services.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from zbroker.core.broker.services.failures import has_failed
from zbroker.protocol.peer_messages import ServiceOutcome, ServiceReport

NEXT_TRY_MS = 900_000
"""How long a service that has failed everywhere stays on a node. The cause may have passed on the other nodes only."""


def find_candidates(reports: Mapping[str, ServiceReport]) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Returns the nodes that may run each `one_of` service, and the stand-ins for services that have no such node.

    If the listed nodes are up, but their own files do not agree, a stand-in is a node whose file has the entry.

    Args:
        reports: those of the nodes that can take services.
    """
    willing: dict[str, list[str]] = {}
    stand_ins: dict[str, list[str]] = {}
    for node, report in sorted(reports.items()):
        for service in report.services:
            if service.one_of and node in service.nodes:
                willing.setdefault(service.name, []).append(node)
            elif service.one_of and any(listed in reports for listed in service.nodes):
                stand_ins.setdefault(service.name, []).append(node)
    return willing, {name: nodes for name, nodes in stand_ins.items() if name not in willing}


def avoid_failures(outcomes: Mapping[str, ServiceOutcome | None], current: str | None, stayed_ms: int) -> list[str]:
    """Returns the candidates of one service that remain after its failures; at least one.

    Args:
        outcomes: the service's outcome on each candidate.
        current, stayed_ms: the service's node so far, and for how long.
    """
    nodes = sorted(outcomes)
    promising = [node for node in nodes if not has_failed(outcomes[node])]
    if current is None or current not in outcomes:
        return promising or nodes
    if outcomes[current] != "failing":
        return sorted({current, *promising})
    if promising:
        return promising
    if stayed_ms < NEXT_TRY_MS:
        return [current]
    return [nodes[(nodes.index(current) + 1) % len(nodes)]]


def place(
    candidates: Mapping[str, Sequence[str]], current: Mapping[str, str], settled: Collection[str]
) -> dict[str, str]:
    """Returns each service's node. A service stays where it is, unless a move makes the numbers more even.

    Args:
        current: each service's node so far.
        settled: the nodes that have been available for a while. Only they take services from other nodes.
    """
    plan = {name: node for name, node in current.items() if node in candidates.get(name, ())}
    load = Counter(plan.values())
    for name in sorted(candidates.keys() - plan.keys(), key=lambda name: (len(candidates[name]), name)):
        plan[name] = min(candidates[name], key=lambda node: (node not in settled, load[node], node))
        load[plan[name]] += 1
    for name in sorted(plan):
        targets = [node for node in candidates[name] if node in settled and load[node] + 1 < load[plan[name]]]
        if targets:
            load[plan[name]] -= 1
            plan[name] = min(targets, key=lambda node: (load[node], node))
            load[plan[name]] += 1
    return plan
