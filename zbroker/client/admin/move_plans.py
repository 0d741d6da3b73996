"""Computes which replicas to move for a rebalance or a node's removal, and describes such plans and their progress.

The input is a `Survey`: the metadata, and what the nodes have reported about their disks. This module checks that the
moves can finish and lose no records, converts the survey for the planner (`shared.placement`), and returns a move for
each partition whose replicas differ from the planner's choice. A partition that is already moving counts as being at
its `target`, and the bytes that it has still to copy do not count as free space. Pure.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from zbroker.base.units import Address
from zbroker.client.admin.disk_usage import size_of_copy
from zbroker.client.records import MovePlan, MoveProgress, NodeShare, ServiceDescription
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages
from zbroker.shared.placement import model, planner
from zbroker.shared.placement.machines import group_by_host
from zbroker.shared.topics import is_internal

PartitionKey = tuple[str, int]
"""A topic's id and a partition's number."""


class Survey:
    """The cluster's metadata, and what its living nodes say about their logs and disks.

    Attributes:
        topics: all topics, the internal topics first.
        voters: the voters after all removals.
        mqtt: the hosts and ports of each node's MQTT server, as far as they are known.
        logs: each partition's log at its leader.
    """

    def __init__(
        self,
        metadata: messages.MetadataReply,
        statuses: Mapping[str, messages.StatusReply],
        voters: Sequence[str],
        mqtt: Mapping[str, Sequence[tuple[str, int]]] | None = None,
    ) -> None:
        self.nodes = {node.name: node for node in sorted(metadata.nodes, key=lambda node: node.name)}
        self.topics = sorted(metadata.topics, key=lambda topic: (not is_internal(topic.name), topic.name))
        self.statuses = statuses
        self.voters = voters
        self.mqtt = mqtt or {}
        self.logs = {
            (topic_id, log.partition): log
            for status in statuses.values()
            for topic_id, logs in status.logs.items()
            for log in logs
        }
        self._topics_by_id = {topic.topic_id: topic for topic in self.topics}
        self._sizes: defaultdict[PartitionKey, dict[str, int]] = defaultdict(dict)
        for name, status in statuses.items():
            for topic_id, sizes in status.sizes.items():
                for number, size in sizes:
                    self._sizes[topic_id, number][name] = size

    def partitions(self) -> Iterator[tuple[PartitionKey, messages.Partition]]:
        """Yields the partitions of all topics."""
        return (((topic.topic_id, part.partition), part) for topic in self.topics for part in topic.partitions)

    def size(self, key: PartitionKey) -> int:
        """Returns the bytes on disk of a partition's largest replica, old or new; 0 if no node has reported it."""
        new = size_of_copy(self._topics_by_id[key[0]], self.logs.get(key))
        return max([new, *self._sizes[key].values()])

    def remaining(self, remove: str | None) -> list[str]:
        """Returns the nodes that stay in the cluster."""
        return [name for name, node in self.nodes.items() if name != remove and not node.leaving]

    def unmeasured_nodes(self) -> list[str]:
        """Returns the living nodes that have not answered."""
        return [name for name, node in self.nodes.items() if node.alive and name not in self.statuses]

    def bytes_left(self) -> Counter[str]:
        """Returns the bytes that running moves have still to copy to each node."""
        left: Counter[str] = Counter()
        for key, part in self.partitions():
            for node in part.target:
                if node not in part.isr:
                    left[node] += self.size(key) - self._sizes[key].get(node, 0)
        return left


def plan_moves(survey: Survey, remove: str | None) -> list[messages.Move]:
    """Returns the moves that empty a node, or else those that balance the cluster. Internal topics come first.

    Raises:
        InvalidRequest: the moves cannot finish, or may lose records; the sentence says what to change.
    """
    if remove is None:
        _check_all_up(survey)
    elif remove not in survey.statuses:
        _check_undamaged(survey, remove)
    nodes = _planner_nodes(survey, remove)
    topics = [_planner_topic(survey, topic, len(nodes)) for topic in survey.topics]
    placed = planner.plan(nodes, topics, main_rack=_main_rack(survey, nodes), rebalance=remove is None)
    return [
        messages.Move(topic_id=topic.topic_id, partition=part.partition, source=_final(part), target=target)
        for topic in survey.topics
        for part, target in zip(topic.partitions, placed[topic.name], strict=True)
        if target != _final(part)
    ]


def short_of_space(survey: Survey, moves: Sequence[messages.Move]) -> tuple[str, ...]:
    """Returns the nodes that would get further replicas after a rebalance's moves, if disks set no limit."""
    nodes = {name: replace(node, free=None) for name, node in _planner_nodes(survey, None).items()}
    targets = {(move.topic_id, move.partition): move.target for move in moves}
    topics = []
    for topic in survey.topics:
        given = _planner_topic(survey, topic, len(nodes))
        # Without sizes, only counts and racks call for a move.
        partitions = [
            model.Partition(targets.get((topic.topic_id, number), part.nodes), is_fixed=part.is_fixed)
            for number, part in enumerate(given.partitions)
        ]
        topics.append(replace(given, partitions=partitions))
    placed = planner.plan(nodes, topics, main_rack=_main_rack(survey, nodes))
    planned = Counter(node for topic in topics for part in topic.partitions for node in part.nodes)
    unlimited = Counter(node for partitions in placed.values() for replicas in partitions for node in replicas)
    return tuple(sorted(unlimited - planned))


def _main_rack(survey: Survey, nodes: Mapping[str, model.Node]) -> str | None:
    return model.find_main_rack({name: node.rack for name, node in nodes.items()}, survey.voters)


def _final(part: messages.Partition) -> list[str]:
    return part.target or part.replicas


def _check_all_up(survey: Survey) -> None:
    for name in survey.remaining(None):
        if not survey.nodes[name].alive:
            raise InvalidRequest(
                f"{name} is down, and a move ends only once all replicas are in sync: start {name}, or run "
                f"`zbroker cluster remove {name}`"
            )


def _check_undamaged(survey: Survey, dead: str) -> None:
    for topic in survey.topics:
        for part in topic.partitions:
            log = survey.logs.get((topic.topic_id, part.partition))
            if dead in part.replicas and log is not None and log.damaged:
                raise InvalidRequest(
                    f"{dead} cannot be removed: it may have the only copy of records of {topic.name}/{part.partition} "
                    f"that are damaged on {part.leader}. Start {dead}, with an empty data folder if its disk is "
                    "lost, and try again once it is in sync"
                )


def _planner_nodes(survey: Survey, remove: str | None) -> dict[str, model.Node]:
    machines = group_by_host({name: _own_host(node) for name, node in survey.nodes.items()})
    promised = survey.bytes_left()
    nodes = {}
    for name in survey.remaining(remove):
        node = survey.nodes[name]
        free = survey.statuses[name].disk_free if name in survey.statuses else None
        nodes[name] = model.Node(
            machine=machines[name],
            rack=node.rack,
            free=None if free is None else max(0, free - promised[name]),
            is_usable=node.alive and not node.drained,
        )
    return nodes


def _own_host(node: messages.Node) -> str:
    return node.internal_address.rpartition(":")[0].strip("[]") or node.host


def _planner_topic(survey: Survey, topic: messages.Topic, nodes: int) -> model.Topic:
    partitions = [
        model.Partition(
            _final(part),
            survey.size((topic.topic_id, part.partition)),
            is_fixed=part.leader is None,
            holders=part.replicas,
        )
        for part in topic.partitions
    ]
    replicas = min(int(topic.settings["replicas"]), nodes)
    min_insync = topic.insync_later or int(topic.settings["min_insync"])
    return model.Topic(topic.name, partitions, replicas, min(min_insync, replicas))


def describe_plan(survey: Survey, moves: Sequence[messages.Move]) -> MovePlan:
    """Returns what the moves copy, and each node's share before and after them."""
    before = {key: _final(part) for key, part in survey.partitions()}
    targets = {(move.topic_id, move.partition): move.target for move in moves}
    size = sum(survey.size(key) for key, target in targets.items() for node in target if node not in before[key])
    return MovePlan(len(moves), size, _shares(survey, before), _shares(survey, before | targets), tuple(survey.voters))


def _shares(survey: Survey, placed: Mapping[PartitionKey, Sequence[str]]) -> dict[str, NodeShare]:
    leaders = Counter(replicas[0] for replicas in placed.values())
    shares = {}
    for name in survey.nodes:
        sizes = [survey.size(key) for key, replicas in placed.items() if name in replicas]
        shares[name] = NodeShare(len(sizes), leaders[name], sum(sizes))
    return shares


def describe_progress(survey: Survey) -> MoveProgress:
    """Returns what is left of the running moves, and which nodes hold them up."""
    moving = [part for _, part in survey.partitions() if part.target]
    needed = {node for part in moving for node in (*part.target, *part.waiting_for)}
    if not moving and any(node.leaving for node in survey.nodes.values()):
        needed = set(survey.voters)
    troubles = {name: "has a full disk" for name, status in survey.statuses.items() if status.disk_full}
    troubles |= {name: "is down" for name, node in survey.nodes.items() if not node.alive}
    for key, part in survey.partitions():
        may_lose = part.target and not set(part.replicas) <= {*part.target, *part.isr}
        if may_lose and part.leader and key in survey.logs and survey.logs[key].damaged:
            needed.add(part.leader)
            troubles[part.leader] = "has damaged records"
    return MoveProgress(
        partitions=len(moving),
        bytes_left=survey.bytes_left().total(),
        nodes=tuple(survey.nodes),
        leaving=tuple(name for name, node in survey.nodes.items() if node.leaving),
        waiting_for={name: troubles[name] for name in sorted(needed & troubles.keys())},
    )


def sole_services(survey: Survey, copies: Sequence[ServiceDescription], node: str) -> tuple[str, ...]:
    """Returns a node's services that no remaining node has."""
    remaining = survey.remaining(node)
    elsewhere = {copy.name for copy in copies if copy.node in remaining}
    return tuple(copy.name for copy in copies if copy.node == node and copy.name not in elsewhere)


def sole_mqtt_addresses(survey: Survey, node: str) -> tuple[str, ...] | None:
    """Returns a node's MQTT addresses that no remaining node has, or None if they are unknown."""
    if node not in survey.mqtt:
        return None
    others = [name for name in survey.remaining(node) if name in survey.mqtt]
    elsewhere = {address for name in others for address in _mqtt_addresses(survey, name)}
    return tuple(sorted(_mqtt_addresses(survey, node) - elsewhere))


def _mqtt_addresses(survey: Survey, node: str) -> set[str]:
    own = survey.nodes[node].host
    return {str(Address(own if host in ("0.0.0.0", "::") else host, port)) for host, port in survey.mqtt[node]}
