"""An operator who changes the cluster, and undoes each change soon after.

A node that applies the metadata late then acts on a state that is over, although it looks like the present state. So
most changes concern the node that is late.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

from simulation.faults import Faults
from simulation.invariants import Invariants

from zbroker.core.metadata.state import ClusterState, PartitionState, TopicState
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS

Condition = Callable[[], bool]
Steps = Iterator[messages.Request | Condition]
"""Requests to send, and conditions to wait for."""

WAIT_SECONDS = 2.0
"""After so long, the operator goes on without a condition or an answer."""
PURGED = "purged"
"""A topic that keeps all its records, except while the operator purges it."""
KEEPS_ALL = {"retention": "7d", "retention_size": "1GiB", "cleanup": "delete"}
PURGES = ({"retention": "1s"}, {"retention_size": "4KiB"}, {"cleanup": "compact"})


class FewKeysProducer(SimulatedProducer):
    """Writes three keys in turn, so that a compaction has records to remove."""

    def put(self, topic, partition, key=None, headers=()):
        return super().put(topic, partition, b"%d" % (len(self.history.sends) % 3), headers)


class Reversals:
    """Each name in `Profile.reversals` is a method, which makes a change and undoes it."""

    def __init__(
        self, cluster: SimulatedCluster, invariants: Invariants, faults: Faults, on_topic_created: Callable[[], None]
    ) -> None:
        self._cluster = cluster
        self._invariants = invariants
        self._faults = faults
        self._on_topic_created = on_topic_created
        self._rng = random.Random(f"{cluster.seed} reversals")
        self._admin = SimulatedAdmin("reverser", cluster)
        self._admin.create_topic(PURGED, partitions=1, segment_size="2KiB", segment_age="1s", **KEEPS_ALL)
        self._producer = FewKeysProducer("purged-writer", cluster, History(), {PURGED: 1})
        self._steps: Steps | None = None

    def begin(self) -> None:
        """Changes follow one another until the faults end."""
        self._steps = iter(())
        self._next_step()

    def finish(self) -> None:
        """Waits for the last reversal, and completes those that faults have cut short."""
        self._cluster.run_until(lambda: self._steps is None, 60, "the operator is done")
        self._producer.sending = False
        for node in self._metadata.leaving:
            self._admin.call(messages.CancelMoves(node=node))
        for node in self._cluster.names:
            self._reuse_name(node)

    @property
    def _metadata(self) -> ClusterState:
        return self._invariants.metadata

    # Steps ---

    def _next_step(self) -> None:
        step = next(self._steps, None)
        if step is None:
            self._choose_change()
        elif callable(step):
            self._wait(step, self._cluster.now + WAIT_SECONDS)
        else:
            self._cluster.trace.note("operator", f"asks {step!r}")
            on_time = [each.name for each in self._cluster.serving if each.name != self._faults.late_node]
            node = self._rng.choice(on_time) if on_time else None
            self._admin.request(step, self._pause, patience=WAIT_SECONDS, node=node)

    def _choose_change(self) -> None:
        if not self._faults.active:
            self._steps = None
            return
        weights = self._faults.profile.reversals
        (name,) = self._rng.choices(list(weights), list(weights.values()))
        node = self._faults.late_node
        if node is None or self._rng.random() < 0.3:
            node = self._rng.choice(self._cluster.names)
        self._faults.done[f"reversed {name}"] += 1
        self._steps = getattr(self, name)(node)
        self._pause()

    def _pause(self, _answer: object = None) -> None:
        self._cluster.timeline.after(self._rng.choice((5, 50, 300)) * MS, self._next_step)

    def _wait(self, condition: Condition, until: float) -> None:
        if condition() or self._cluster.now >= until:
            self._next_step()
        else:
            self._cluster.timeline.after(20 * MS, lambda: self._wait(condition, until))

    def _nothing_moves(self) -> bool:
        return all(state.target is None for topic in self._metadata.topics.values() for state in topic.partitions)

    def _partitions_on(self, node: str) -> list[tuple[TopicState, int, PartitionState]]:
        return [
            (topic, number, state)
            for topic in self._metadata.topics.values()
            for number, state in enumerate(topic.partitions)
            if node in state.placement.final
        ]

    def _replicas_without(self, state: PartitionState, node: str) -> list[str]:
        """Returns a partition's replicas, with another node in place of this node if there is any."""
        replicas = state.placement.final
        substitute = self._rng.choice([each for each in self._cluster.names if each not in replicas] or [node])
        return [substitute if each == node else each for each in replicas]

    def _some_partition_on(self, node: str) -> tuple[TopicState, int, PartitionState] | None:
        """Chooses the topic first, since the internal topics have most partitions."""
        found = self._partitions_on(node)
        if not found:
            return None
        name = self._rng.choice(sorted({topic.name for topic, _, _ in found}))
        return self._rng.choice([each for each in found if each[0].name == name])

    # Changes ---

    def move(self, node: str) -> Steps:
        """Moves a partition off a node and back, where any replica may become the preferred leader."""
        if found := self._some_partition_on(node):
            topic, number, state = found
            back = self._rng.sample(state.placement.final, len(state.placement.final))
            away = self._replicas_without(state, node)
            yield messages.ReassignPartitions(name=topic.name, partition=number, nodes=away)
            yield self._nothing_moves
            yield messages.ReassignPartitions(name=topic.name, partition=number, nodes=back)

    def cancel(self, node: str) -> Steps:
        """Begins a move, cancels it, and begins it again."""
        if found := self._some_partition_on(node):
            topic, number, state = found
            away = self._replicas_without(state, node)
            yield messages.ReassignPartitions(name=topic.name, partition=number, nodes=away)
            yield messages.CancelMoves()
            yield messages.ReassignPartitions(name=topic.name, partition=number, nodes=away)

    def replicas(self, _node: str) -> Steps:
        """Gives a topic one replica more or less."""
        return self._alter("replicas", lambda replicas: replicas + self._rng.choice((-1, 1)))

    def min_insync(self, _node: str) -> Steps:
        """Changes how many replicas a commit needs."""
        return self._alter("min_insync", lambda replicas: self._rng.randint(1, replicas))

    def _alter(self, setting: str, choose: Callable[[int], int]) -> Steps:
        if topic := self._metadata.topic_by_name(self._rng.choice("ab")):
            before = topic.settings
            yield messages.AlterTopic(name=topic.name, settings={setting: choose(before.replicas)})
            yield self._nothing_moves
            restored = {"replicas": before.replicas, "min_insync": before.min_insync}
            yield messages.AlterTopic(name=topic.name, settings=restored)

    def purge(self, _node: str) -> Steps:
        """Removes a topic's records by changing a setting for a moment."""
        yield messages.AlterTopic(name=PURGED, settings=self._rng.choice(PURGES))
        until = self._cluster.now + self._rng.uniform(0, WAIT_SECONDS)
        yield lambda: self._cluster.now >= until
        yield messages.AlterTopic(name=PURGED, settings=KEEPS_ALL)

    def drain(self, node: str) -> Steps:
        """Takes a node's leaderships away."""
        yield messages.DrainNode(node=node)
        yield messages.DrainNode(node=node, undo=True)

    def topic(self, _node: str) -> Steps:
        """Deletes a topic, and creates it again."""
        number = self._faults.done["reversed topic"]
        yield messages.DeleteTopic(name="b", request_id=f"delete {number}")
        yield messages.CreateTopic(name="b", settings={"partitions": 1, "replicas": 2}, request_id=f"create {number}")
        self._on_topic_created()

    def voter(self, node: str) -> Steps:
        """Takes a node's vote, or gives it one."""
        for action in ("remove", "add") if node in self._metadata.voters else ("add", "remove"):
            yield messages.ChangeVoters(node=node, action=action)

    def remove(self, node: str) -> Steps:
        """Removes a node. Cancels that, or starts a node of the same name on a new disk."""
        moves = [
            messages.Move(
                topic_id=topic.topic_id, partition=number,
                source=list(state.placement.final), target=self._replicas_without(state, node),
            )
            for topic, number, state in self._partitions_on(node)
        ]  # fmt: skip
        yield messages.StartMoves(moves=moves, remove=node)
        if self._rng.random() < 0.5:
            yield lambda: node not in self._metadata.nodes
        yield messages.CancelMoves(node=node)
        self._reuse_name(node)

    def _reuse_name(self, node: str) -> None:
        machine = self._cluster.machines[node]
        is_removed = node not in self._metadata.nodes and machine.disk_id in self._metadata.disk_tokens
        if is_removed:
            self._faults.done["reused name"] += 1
            machine.kill()
            machine.replace_disk()
            machine.start()
