"""Simulated clusters for tests by script."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simulation.invariants import Invariants

from zbroker.core.metadata.state import PartitionState
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import Produce, Request
from zbroker.testing.simulator.clients import (
    Prober,
    SimulatedAdmin,
    SimulatedConsumer,
    SimulatedProducer,
)
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster
from zbroker.testing.simulator.history import History, check


class Scenario:
    """A cluster that serves, under `Invariants`, with a topic `t` of one partition unless `topic` says otherwise."""

    def __init__(
        self,
        seed: int = 1,
        nodes: int = 3,
        *,
        session_timeout: int = 1000,
        voters: Sequence[str] | int | None = None,
        invariants: Invariants | None = None,
        steady: bool = False,
        feature_level: int | None = None,
        **topic: Any,
    ) -> None:
        self.invariants = invariants or Invariants()
        settings = {} if feature_level is None else {"feature_level": feature_level}
        self.cluster = SimulatedCluster(
            seed, nodes, observer=self.invariants, session_timeout=session_timeout, steady=steady,
            voters=[f"n{each + 1}" for each in range(voters)] if isinstance(voters, int) else voters,
            **settings,
        )  # fmt: skip
        self.cluster.form()
        self.admin = SimulatedAdmin("admin", self.cluster)
        self.history = History()
        self.prober = Prober("probe", self.cluster, self.history)
        self.topic_id = self.admin.create_topic("t", **{"partitions": 1, **topic})
        self.place = ("t", self.topic_id, 0)
        self.cluster.run_until(lambda: self.in_sync(), 10, "all in sync")

    # What there is ---

    @property
    def state(self) -> PartitionState:
        """The partition's state in the newest committed metadata."""
        return self.invariants.metadata.topics[self.topic_id].partitions[0]

    @property
    def leader(self) -> Machine:
        """The machine that leads the partition."""
        assert self.state.leader is not None, "no leader"
        return self.cluster.machines[self.state.leader]

    @property
    def followers(self) -> list[Machine]:
        """The other replicas."""
        return [self.cluster.machines[name] for name in self.state.replicas if name != self.state.leader]

    @property
    def controller(self) -> Machine | None:
        """The controller's machine, None while there is none."""
        ready = [machine for machine in self.cluster.up if machine.broker.quorum.is_controller]
        return max(ready, key=lambda machine: machine.broker.quorum.replica.epoch, default=None)

    def in_sync(self, *names: str) -> bool:
        """Whether the partition has a leader, and these replicas (or all) in sync."""
        state = self.state
        return state.leader is not None and set(state.isr) == set(names or state.replicas)

    def another_leads(self, than: Machine, seconds: float = 20.0) -> None:
        """Waits for another leader."""
        self.cluster.run_until(lambda: self.state.leader not in (None, than.name), seconds, "another leads")

    def serves(self, machine: Machine, seconds: float = 20.0) -> None:
        """Waits until a machine's broker serves."""
        self.cluster.run_until(lambda: machine.broker.state == "serving", seconds, "it serves")

    def acknowledged(self, more: int, seconds: float = 20.0) -> None:
        """Waits until so many more records are acknowledged."""
        sends = self.history.sends
        wanted = sum(send.outcome == "ok" for send in sends) + more
        self.cluster.run_until(lambda: sum(send.outcome == "ok" for send in sends) >= wanted, seconds, "acknowledged")

    # What happens ---

    def send(self, node: str | None = None, acks: str = "all", seconds: float = 5.0) -> Any:
        """Sends one record to the leader or another node. Returns the `Send`, with its outcome."""
        sent = self.prober.produce(node or self.leader.name, self.place, acks)
        self.prober.wake_soon()
        self.cluster.run_until(lambda: sent.ended >= 0 or sent.outcome != "unknown", seconds, "an outcome")
        return sent

    def produce(self, node: str, value: bytes, producer: tuple[int, int, int], seconds: float = 5.0) -> Any:
        """Sends one batch under a producer's id, epoch and sequence number. Returns the reply or the error."""
        request = Produce(topic="t", topic_id=self.topic_id, timeout=2000)
        found = self.ask(node, request, numbered(value, producer))
        self.cluster.run_until(lambda: found, seconds, "an answer")
        return found[0]

    def batch(self, records: int) -> int:
        """Sends a batch of so many records, which the history leaves out. Returns its first offset."""
        data = encode_batch(
            [(0, None, b"of a batch %d" % number, ()) for number in range(records)],
            base_timestamp=1, max_timestamp=1,
        )  # fmt: skip
        request = Produce(topic="t", topic_id=self.topic_id, timeout=2000)
        found = self.ask(self.leader.name, request, data)
        self.cluster.run_until(lambda: found, 5, "an answer")
        offset: int = found[0].base_offset
        return offset

    def values(self) -> list[bytes]:
        """Reads all values from the start."""
        history = History()
        reader = SimulatedConsumer(f"reader{len(self.cluster.clients)}", self.cluster, history, ("t",))
        self.cluster.run_until(lambda: list(reader.positions.values()) == [self.end()], 20, "everything is read")
        reader.stop()
        return [value for poll in history.polls for _, value in poll.records]

    def cut(self, *pairs: tuple[Machine, Machine]) -> None:
        """Cuts the links between pairs of machines, in both directions."""
        for a, b in pairs:
            self.cluster.network.cut(a.name, b.name)
            self.cluster.network.cut(b.name, a.name)

    def cut_off(self, machine: Machine, *, hears: bool = False, is_heard: bool = False) -> None:
        """Cuts a machine off from the other nodes, in both directions unless told. Clients reach it."""
        for name in self.cluster.names:
            if name != machine.name:
                if not is_heard:
                    self.cluster.network.cut(machine.name, name)
                if not hears:
                    self.cluster.network.cut(name, machine.name)

    def ask(self, node: str, request: Request, body: Any = None) -> list[Any]:
        """Sends a request to a node, whoever leads. The reply or the error is appended to the returned list."""
        found: list[Any] = []
        prober = self.prober
        prober.network.send(
            prober.addresses[node], request, lambda _call, outcome, _body, _at: found.append(outcome),
            now=prober.now, timeout=60.0, body=body,
        )  # fmt: skip
        prober.wake_soon()
        return found

    def takes(self, seconds: float = 10.0) -> Any:
        """Sends records to the leader until one is acknowledged, for so many seconds at most."""
        until = self.cluster.now + seconds
        while True:
            sent = None if self.state.leader is None else self.send()
            if sent is not None and sent.outcome == "ok":
                return sent
            assert self.cluster.now < until, sent
            self.cluster.run(0.1)

    def producer(self, name: str = "p") -> SimulatedProducer:
        """Starts a producer."""
        return SimulatedProducer(name, self.cluster, self.history, {"t": 1})

    def heal(self, seconds: float = 20.0) -> None:
        """Ends all faults, waits until all replicas are in sync, and checks that a new consumer reads everything."""
        self.cluster.heal()
        self.prober.probing = False
        self.cluster.run_until(self.in_sync, seconds, "all replicas in sync")
        drain = SimulatedConsumer("drain", self.cluster, self.history, ("t",))
        self.cluster.run_until(lambda: list(drain.positions.values()) == [self.end()], seconds, "everything is read")
        assert check(self.history, drained=True) == []
        assert not drain.errors

    def end(self) -> int:
        """The high watermark at the leader, -1 while it does not serve."""
        if self.state.leader is None:
            return -1
        leader = self.leader
        partition = leader.broker.replica_manager.find(self.topic_id, 0) if leader.is_up else None
        return partition.high_watermark if partition is not None and partition.serves else -1


def numbered(value: bytes, producer: tuple[int, int, int]) -> bytearray:
    """A batch of one value under a producer's id, epoch and sequence."""
    return encode_batch(
        [(0, None, value, ())], base_timestamp=1, max_timestamp=1,
        producer_id=producer[0], producer_epoch=producer[1], base_sequence=producer[2],
    )  # fmt: skip


def cut_off_with_a_record(scenario: Scenario) -> object:
    """A leader truncates an idempotent producer's batch that only it had, then gets it again. Returns its answer."""
    old = scenario.leader
    scenario.takes()
    scenario.cut(*((old, other) for other in scenario.followers))
    lost = scenario.produce(old.name, b"once", (77, 0, 0))
    assert isinstance(lost, ZBrokerError)
    assert lost.outcome_unknown
    scenario.another_leads(old)
    scenario.takes()
    scenario.cluster.heal()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    scenario.cluster.run_until(
        lambda: scenario.state.leader == old.name and scenario.end() >= 0,
        20,
        "it leads again, as preferred",
    )
    (partition,) = old.broker.partitions[scenario.topic_id].values()
    scenario.cluster.run_until(lambda: partition.serves, 10, "it serves")
    return scenario.produce(old.name, b"once", (77, 0, 0))
