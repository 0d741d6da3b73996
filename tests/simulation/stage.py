"""What the transcripts' directives do: each public method of `Stage` but `run` is one, with `-` for `_`."""

from __future__ import annotations

from functools import partial
from typing import Any

from simulation.event_log import EventLog, show_log
from simulation.scenario import Scenario
from support.segments import used_bytes

from zbroker.client.records import RecordMetadata
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log.packs.view import PackedFiles
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.shared.topics import is_internal
from zbroker.testing.simulator.clients import SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS

QUIET_S = 0.15
"""Simulated seconds without a new line after which the cluster counts as quiet: longer than between two heartbeats."""


class Stage:
    """A simulated cluster with a topic `t`, and all that a transcript may do to it."""

    def __init__(self) -> None:
        self._members: dict[str, SimulatedMember] = {}
        self._deliveries = GroupDeliveries()

    def run(self, directives: list[str]) -> list[str]:
        """Carries directives out, each once the cluster is quiet after the one before it.

        Returns:
            what happened, a line for each event.
        """
        for directive in directives:
            name, *words = directive.split()
            getattr(self, name.replace("-", "_"))(*words)
            count = -1
            while count != len(self._log.lines):
                count = len(self._log.lines)
                self._cluster.run(QUIET_S)
        lines, self._log.lines = self._log.lines, []
        return lines

    def cluster(self, *settings: str) -> None:
        """Forms a cluster of three nodes with a topic `t` of one partition, unless NAME=VALUE says otherwise."""
        typed: dict[str, Any] = {}
        for setting in settings:
            name, value = setting.split("=")
            typed[name] = int(value) if value.isdigit() else value
        self._log = EventLog()
        self._scenario = Scenario(invariants=self._log, steady=True, **typed)
        self._cluster = self._scenario.cluster
        self._producer = SimulatedProducer("p", self._cluster, self._scenario.history, {"t": 1})
        self._producer.sending = False
        self._cluster.run(2.0)
        self._log.lines.clear()
        assert self._scenario.controller is not None
        self._log.add("controller", self._scenario.controller.name)
        for topic in self._log.metadata.topics.values():
            for number, state in enumerate([] if is_internal(topic.name) else topic.partitions):
                self._log.add(f"{topic.name}/{number}", f"leader={state.leader} replicas={','.join(state.replicas)}")

    def logs(self) -> None:
        """Shows what each replica of t/0 has on its disk, as OFFSET:RECORD by epoch."""
        folder = partition_folder(self._scenario.topic_id, 0)
        for name in self._scenario.state.replicas:
            disk = PackedFiles(self._cluster.machines[name].disk)
            paths = [f"{folder}/{file}" for file in sorted(disk.list(folder)) if file.endswith(".log")]
            self._log.add(name, f"has {show_log([used_bytes(disk, path) for path in paths])}")

    def wait(self, seconds: str) -> None:
        """Lets time pass."""
        self._cluster.run(float(seconds))

    # Nodes and links ---

    def kill(self, node: str) -> None:
        """Ends a process at once; its machine refuses connections."""
        self._cluster.machines[node].kill()

    def lose_power(self, *nodes: str) -> None:
        """Machines go off: what was not flushed may be gone."""
        for node in nodes:
            self._cluster.machines[node].lose_power()

    def start(self, *nodes: str) -> None:
        """Starts nodes; all that are down where none is named."""
        self._cluster.start(*nodes)

    def replace_disk(self, node: str) -> None:
        """Gives a machine a new, empty disk."""
        self._cluster.machines[node].replace_disk()

    def cut(self, sender: str, *receivers: str) -> None:
        """Lets nothing pass from one to the others; the other direction stays open."""
        for receiver in receivers:
            self._cluster.network.cut(sender, receiver)

    def isolate(self, node: str) -> None:
        """Cuts a node off from the other nodes. Clients reach it."""
        self._scenario.cut_off(self._cluster.machines[node])

    def slow(self, a: str, b: str, milliseconds: str) -> None:
        """Makes messages between two nodes take longer, in both directions."""
        for pair in ((a, b), (b, a)):
            self._cluster.network.delays[pair] = int(milliseconds) * MS

    def mend(self) -> None:
        """Ends all that `cut`, `isolate` and `slow` did."""
        self._cluster.network.clear_conditions()

    # Clients ---

    def produce(self, *records: str) -> None:
        """Has the idempotent producer `p` send records to t/0: VALUE, KEY=VALUE, or KEY= for a tombstone."""
        for record in records:
            key, has_key, value = record.rpartition("=")
            self._producer.accumulator.append(
                "t", value.encode() or None, key.encode() if has_key else None, 0, None, (),
                partial(self._on_delivery, record), block=0,
            )  # fmt: skip
        self._producer.wake_soon()

    def _on_delivery(self, record: str, metadata: RecordMetadata | None, error: ZBrokerError | None) -> None:
        self._log.add("p", f"{record} has offset {metadata.offset}" if metadata else f"{record} failed: {error}")

    def consume(self, name: str) -> None:
        """Starts a consumer that reads the topic from its beginning."""
        SimulatedConsumer(name, self._cluster, History(), ("t",))

    def join(self, name: str) -> None:
        """Has a new member join the group `readers`."""
        self._members[name] = SimulatedMember(name, self._cluster, self._deliveries, ("t",), commits=0.0)

    def leave(self, name: str) -> None:
        """Has a member leave in order."""
        self._members[name].leave()

    # Administration: a client asks again until it has a definite answer ---

    def create_topic(self, name: str) -> None:
        """Asks for a topic of one partition."""
        self._ask(messages.CreateTopic(name=name, settings={"partitions": 1}, request_id="create"))

    def reassign(self, *nodes: str) -> None:
        """Asks to move t/0 to these nodes."""
        self._ask(messages.ReassignPartitions(name="t", topic_id=self._scenario.topic_id, partition=0, nodes=[*nodes]))

    def replace_voter(self, node: str) -> None:
        """Says that a voter's machine is another one, which is to vote in its place."""
        self._ask(messages.ChangeVoters(node=node, action="replace", request_id="replace"))

    def _ask(self, request: messages.Request) -> None:
        self._scenario.admin.request(request, lambda _: None)
