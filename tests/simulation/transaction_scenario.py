"""A simulated cluster with transactions, for tests by script."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from simulation.invariants import Invariants
from simulation.scenario import Scenario
from simulation.transaction_apps import BareApp, Program, TransactionalApp
from simulation.transaction_invariants import Consumed, Place, TransactionObserver

from zbroker.errors import ZBrokerError
from zbroker.protocol import messages, peer_messages
from zbroker.protocol.batch import encode_batch
from zbroker.testing.simulator.clients import read_values
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.errors import InvariantViolated


class TransactionScenario(Scenario):
    """A `Scenario` under a `TransactionObserver`.

    Attributes:
        far: the partition of `t`. `near`: one that the first coordinator of `id` leads, as it does not `far`.
        group: one that another node coordinates.
    """

    def __init__(self, **topic: Any) -> None:
        invariants = Invariants()
        self.observer = invariants.transactions = TransactionObserver(invariants)
        super().__init__(invariants=invariants, **topic)
        self.prober.probing = False
        self.client = Program("client", self.cluster)
        self.far = Place(*self.place)
        self.id, node = self._name_apart_from(self.leader.name, "transactional_id")
        self.coordinator: Machine = self.cluster.machines[node]
        self.group, _ = self._name_apart_from(node, "group")
        topic_id = self.admin.create_topic("u", partitions=3)
        leaders = [each.leader for each in invariants.metadata.topics[topic_id].partitions]
        self.near = Place("u", topic_id, leaders.index(node))

    def _name_apart_from(self, node: str, field: str) -> tuple[str, str]:
        names = (f"name{number}" for number in count())
        found = ((name, self.admin.call(messages.FindCoordinator(**{field: name})).node) for name in names)
        return next(each for each in found if each[1] != node)

    # What happens ---

    def app(self, kind: type = BareApp, transactional_id: str = "", **options: Any) -> Any:
        """Starts an application, and has it begin a transaction."""
        name = f"x{len(self.cluster.clients)}"
        app = kind(name, self.cluster, self.observer, transactional_id or self.id, **options)
        assert app.do(app.begin())
        return app

    def records(self, app: TransactionalApp, key: bytes | None = None) -> list[tuple[bytes | None, bytes]]:
        return [(key, self.observer.new_value(app.current))]

    def write(self, app: TransactionalApp, *places: Place, key: bytes | None = None) -> bool:
        """Sends a record to each partition, by default to both."""
        return app.do(app.write([(place, self.records(app, key)) for place in places or (self.far, self.near)]))

    def consume(self, app: TransactionalApp, first: int, end: int) -> bool:
        """Puts the group's offset into the transaction."""
        return app.do(app.commit_offsets(Consumed(self.group, self.far, first, end)))

    def next(self, app: TransactionalApp, *, commit: bool) -> None:
        """Ends a transaction with this outcome, and begins another."""
        assert app.do(app.end(commit=commit)) is commit
        assert app.do(app.begin())

    def plain(self, value: bytes, key: bytes | None = None) -> None:
        """Writes to `far` without a transaction."""
        data = encode_batch([(0, key, value, ())], base_timestamp=1, max_timestamp=1)
        found = self.client.submit(messages.Produce(**self.far._asdict()), bytes(data))
        self.cluster.run_until(lambda: found, 10, "a record is acknowledged")
        assert isinstance(found[0], messages.ProduceReply)

    def hold(self, kind: type, where: Callable[[Any], bool] = lambda _: True) -> Callable[[], None]:
        """Keeps back messages between nodes. Returns what lets them arrive, even if their sender has ended."""
        network, held = self.cluster.network, []
        send = network.send

        def sift(sender: str, receiver: str, lane: str, content: Any, size: int = 100) -> None:
            message = peer_messages.decode(bytes(content[1])) if lane in ("control", "data", "bulk") else None
            parts = message.appends if isinstance(message, peer_messages.Bundle) else [message]
            if any(isinstance(part, kind) and where(part) for part in parts):
                held.append((sender, receiver, lane, content))
            else:
                send(sender, receiver, lane, content, size)

        def release() -> None:
            network.send = send
            for each in held:
                send(*each)

        network.send = sift
        return release

    def hold_replication(self, topic: str) -> Callable[[], None]:
        """Keeps a topic's batches from its followers."""
        topic_id = self.invariants.metadata.topic_ids[topic]
        return self.hold(peer_messages.AppendEntries, lambda message: message.topic_id == topic_id)

    # What there is ---

    def call(self, request: messages.Request, patience: float = 10.0) -> Any:
        """Returns the reply or the error of the node that can answer."""
        return self.client.do(self.client.ask(request, patience))

    def read(self, place: Place | None = None, offset: int = 0, **fields: Any) -> list[bytes]:
        """The values that a reader gets, from an offset to its end."""
        found, where = [], (place or self.far)._asdict()
        self.call(messages.ListOffsets(**where))  # a new leader answers this once it knows its end
        while True:
            reply = self.call(messages.Fetch(**where, offset=offset, **fields))
            assert isinstance(reply, messages.FetchReply), reply
            if reply.next_offset <= offset:
                return found
            found += [value for _, value in read_values(self.client.body, offset, reply.next_offset)]
            offset = reply.next_offset

    def position(self, patience: float = 5.0) -> int | ZBrokerError:
        """The group's offset."""
        reply = self.call(messages.FetchOffsets(group=self.group, partitions=[self.far.listed]), patience)
        return reply if isinstance(reply, ZBrokerError) else reply.offsets[0].offset

    def settle(self, seconds: float = 5.0) -> None:
        """Ends all faults, and checks that nothing stays open and that what is committed is whole."""
        self.cluster.heal()
        until = self.cluster.now + seconds
        self.cluster.run(0.2)
        while self.observer.hanging() and self.cluster.now < until:
            self.cluster.run(0.1)
        position = self.position()
        problems = [f"transaction-ends: {each}" for each in self.observer.hanging()]
        if isinstance(position, ZBrokerError):
            problems.append(f"transaction-ends: {position}")
        else:
            problems += [*self.observer.lost(), *self.observer.misprocessed(self.group, self.far, position)]
        if problems:
            raise InvariantViolated(problems[0])
