"""Transactions at work in a simulation: producers that commit, abort, dawdle, crash and are succeeded, and readers.

Owns what the seed decides about them, the faults that are aimed at the short states of a transaction, and what is
asked at the end: that each id commits once more, nothing stays open, and every replica would serve the same.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from msgspec.structs import replace
from simulation.queue_invariants import SentJob
from simulation.queue_workload import JOBS
from simulation.transaction_apps import BareApp, CoreApp, Program, Steps, TransactionalApp
from simulation.transaction_invariants import Consumed, Place, TransactionObserver
from simulation.transaction_loop import LoopApp

from zbroker.core.metadata.controller import internal_topics
from zbroker.errors import OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import REQUEST_TIMEOUT, SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.history import History, Send
from zbroker.testing.simulator.timeline import MS, SECOND

if TYPE_CHECKING:
    from simulation.faults import Faults
    from simulation.invariants import Invariants

    from zbroker.testing.simulator.cluster import Process, SimulatedCluster

TABLE, LAZY, BRIEF = TRANSACTION_TOPICS = ("table", "lazy", "brief")
SETTINGS: dict[str, dict[str, int | str]] = {
    TABLE: {"cleanup": "compact", "segment_size": "1KiB", "min_dirty": 1, "tombstone_grace": "1s"},
    LAZY: {"fsync": "interval", "segment_size": "2KiB"},
    BRIEF: {"segment_size": "1KiB", "segment_age": "1s"},
}
INTERNAL = {"partitions": 2, "segment_size": 4096}
"""Of the internal topics: ids share a coordinator, and its log is compacted."""
GROUP = "transformers"
"""Its position in the first partition of `a` is committed in the transactions of `TRANSFORMER`."""
TRANSFORMER = "transformer"
PIPELINE = "pipeline"
"""In three seeds of five, the applications with the other ids are members of this group, which reads `a`."""

KINDS: dict[str, Callable[..., TransactionalApp]] = {
    "core": CoreApp,
    "core without linger": partial(CoreApp, linger=0.0),
    "bare": BareApp,
    "older protocol": partial(BareApp, keeps_epoch=True),
    "careless": partial(BareApp, keeps_epoch=True, is_careful=False),
}
ENDINGS = {"commit": 14, "abort": 4, "stray": 2, "dawdle": 1}
"""How likely each is. `stray` aborts with a batch under way; `dawdle` commits at about the timeout."""
TIMEOUTS = (1.0, 1.5, 3.0)
PAUSES = (0.0, 0.0, 0.1, 0.5)
"""Seconds between two transactions. Without a pause, one begins while the markers of the other are under way."""
MOMENTS = (
    messages.EndTransactionReply, messages.EndTransactionReply, messages.CommitOffsetsReply,
    messages.InitProducerIdReply, messages.EndTransaction, messages.EndTransaction,
)  # fmt: skip
"""Messages to and from applications at which a fault is aimed."""
RARELY_REACHED = {
    "zbroker.core.transactions.coordinator.EPOCH_MAX": 3,
    "zbroker.core.broker.requests.transaction_sweep.SWEEP_MS": 300,
    "zbroker.core.log.index.NEAR_OFFSETS zbroker.core.log.outcomes.NEAR_OFFSETS": 4,
    "zbroker.core.log.producer_state.ProducerStates.TRANSACTION_CHANGES_MAX": 2,
}
"""Limits that no run is long enough for, each by all its names. Each has this value in a quarter of the seeds."""
SETTLE_SECONDS = 20.0
"""Simulated seconds within which a healed cluster has ended every transaction: less than a sweep takes."""


class TransactionWorkload:
    """Three transactional ids at a time. Everything that happens follows from the cluster's seed."""

    def __init__(
        self, cluster: SimulatedCluster, invariants: Invariants, faults: Faults, history: History,
        topics: tuple[str, ...], *, wild: bool,
    ) -> None:  # fmt: skip
        """
        Args:
            topics: those of the other clients, whose `history` gets the transactions' records there too.
            wild: applications crash, freeze and get successors, and an operator aborts.
        """
        self.cluster, self._invariants, self._faults = cluster, invariants, faults
        self.observer: TransactionObserver = invariants.transactions
        rng = self.rng = random.Random(f"{cluster.seed} transactions")
        self._history, self._shared = history, topics
        self._topics = (*topics, *TRANSACTION_TOPICS, *([JOBS] if invariants.queue is not None else ()))
        self._active = True
        self._ids = [TRANSFORMER, "id1", "id2"]
        self._has_pipeline = rng.random() < 0.6
        self._done: set[str] = set()
        """Ids that have committed after healing."""
        self._sends: dict[bytes, Send] = {}
        self._moment: type | None = None
        self.apps: list[TransactionalApp] = []

        admin = SimulatedAdmin("clerk", cluster)
        limit = rng.choice(({"retention": "1s"}, {"retention_size": "2KiB"}))
        for topic in TRANSACTION_TOPICS:
            admin.create_topic(topic, **SETTINGS[topic], **(limit if topic == BRIEF else {}))
        admin.stop()
        self._limits = ExitStack()
        small = {name: replace(each, **INTERNAL) for name, each in internal_topics.SETTINGS.items()}
        self._limits.enter_context(patch.dict(internal_topics.SETTINGS, small))
        for names, value in RARELY_REACHED.items():
            for name in names.split() if rng.random() < 0.25 else ():
                cluster.trace.note("limit", f"{name} is {value}")
                self._limits.enter_context(patch(name, value))
        if "retention" in limit:
            self.observer.aging.add(BRIEF)
        self._reads = History()
        self._reader = SimulatedConsumer("ledger", cluster, self._reads, TRANSACTION_TOPICS)
        self._plain = SimulatedProducer("plain", cluster, History(), {})
        self._plain.sending = False
        self._inspector = Program("inspector", cluster)
        self._inspector.start(self._inspect())

        self._supervise()
        repeat = partial(cluster.timeline.repeat, self.rng, lambda: self._active)
        repeat(self._supervise, (200 * MS, 400 * MS))
        repeat(self._send_plain, (50 * MS, 400 * MS))
        repeat(self._aim, (500 * MS, 6 * SECOND))
        if wild:
            repeat(self._change_apps, (200 * MS, 3 * SECOND))
            self._operator = Program("auditor of transactions", cluster)
            self._operator.start(self._operate())

    def close(self) -> None:
        """Puts the limits back."""
        self._limits.close()

    def _places(self, topics: tuple[str, ...]) -> list[Place]:
        found = filter(None, map(self._invariants.metadata.topic_by_name, topics))
        return [Place(each.name, each.topic_id, number) for each in found for number in range(len(each.partitions))]

    def _send_plain(self) -> None:
        self._plain.put(self.rng.choice(TRANSACTION_TOPICS), 0, b"k%d" % self.rng.randrange(6))
        self._plain.wake_soon()

    # Applications ---

    def _alive(self, transactional_id: str) -> list[TransactionalApp]:
        return [app for app in self.apps if not app.stopped and app.transactional_id == transactional_id]

    def _supervise(self) -> None:
        for transactional_id in self._ids:
            if not self._alive(transactional_id) and transactional_id not in self._done:
                self._start_app(transactional_id)

    def _start_app(self, transactional_id: str) -> None:
        kind = self.rng.choice([each for each in KINDS if each != "careless" or transactional_id != TRANSFORMER])
        name, make = f"x{len(self.apps) + 1}", KINDS[kind]
        if self._has_pipeline and transactional_id != TRANSFORMER:
            kind, make = "member", partial(LoopApp, group=PIPELINE, topic="a")
        app = make(name, self.cluster, self.observer, transactional_id, self.rng.choice(TIMEOUTS))
        self.cluster.trace.note(name, f"starts as {transactional_id}: {kind}")
        app.copies = 0.0 if kind == "older protocol" else self.rng.choice((0.0, 0.1, 0.3))
        app.on_stored = self._on_stored
        app.on_message = partial(self._on_message, app)
        app.start(self._work(app))
        self.apps.append(app)

    def _work(self, app: TransactionalApp) -> Steps:
        while not app.is_fenced and app.transactional_id not in self._done:
            is_last = not self._active
            if (yield from app.begin()):
                is_committed = yield from self._transact(app)
                self._on_ended(app, is_committed)
                if is_last and is_committed:
                    self._done.add(app.transactional_id)
            yield from app.sleep(app.rng.choice(PAUSES) * app.rng.random() + MS / SECOND * (app.error is not None))
        yield from app.sleep(REQUEST_TIMEOUT)  # for the end that its core sends after the application has its answer
        app.stop()

    def _transact(self, app: TransactionalApp) -> Steps:
        rng, began = app.rng, self.cluster.now
        (ending,) = rng.choices([*ENDINGS], [*ENDINGS.values()]) if self._active else ("commit",)
        consumed = (yield from self._consume(app)) if app.transactional_id == TRANSFORMER else None
        is_whole = (yield from app.take_input()) if isinstance(app, LoopApp) else True
        for _ in range(rng.choice((1, 1, 2))):
            places = rng.choices(self._places(self._topics), k=rng.randint(1, 3))
            is_whole = is_whole and (yield from app.write([(place, self._records(app, place)) for place in places]))
            yield from app.sleep(rng.choice((0.0, 0.0, 0.05, 0.4)) * rng.random())
        if is_whole and consumed is not None:
            is_whole = yield from app.commit_offsets(consumed)
            yield from app.sleep(rng.choice((0.0, 0.1)) * rng.random())
        if is_whole and isinstance(app, LoopApp):
            is_whole = yield from app.commit_input()
            yield from app.sleep(rng.choice((0.0, 0.1)) * rng.random())
        if ending == "stray" and isinstance(app, BareApp):
            place = rng.choice(self._places(self._topics))
            return (yield from app.abort_with_a_batch_under_way(place, self._records(app, place)))
        if ending == "dawdle":
            yield from app.sleep(began + app.timeout * rng.uniform(0.95, 1.3) - self.cluster.now)
        return (yield from app.end(commit=is_whole and ending in ("commit", "dawdle")))

    def _consume(self, app: TransactionalApp) -> Steps:
        """Reads on from the group's position. Returns the offsets that it has got, None if there are none."""
        place = self._places(("a",))[0]
        answer = yield from app.ask(messages.FetchOffsets(group=GROUP, partitions=[place.listed]))
        first = max(answer.offsets[0].offset, 0)
        answer = yield from app.ask(messages.Fetch(**place._asdict(), offset=first, max_bytes=1000), REQUEST_TIMEOUT)
        if isinstance(answer, ZBrokerError):
            end = answer.details["start"] if isinstance(answer, OffsetOutOfRange) else first
        else:
            end = answer.next_offset
        return Consumed(GROUP, place, first, end) if end > first else None

    def _records(self, app: TransactionalApp, place: Place) -> list[tuple[bytes | None, bytes]]:
        """The keys and values of a batch, of which the checks of the partition's other readers are told."""
        records = []
        for _ in range(app.rng.choice((1, 1, 2, 5))):
            value = self.observer.new_value(app.current)
            key = value if place.topic == JOBS else b"k%d" % app.rng.randrange(6)
            records.append((key, value))
            self._sends[value] = Send(app.name, "", value, len(self._sends), app.now, ordered=False)
            if place.topic in self._shared:
                self._history.sends.append(self._sends[value])
            elif place.topic == JOBS:
                self._invariants.queue.on_sent(SentJob(value, JOBS, place.partition, key, is_owed=False))
        return records

    def _on_stored(self, value: bytes, place: Place, offset: int) -> None:
        sent = self._sends[value]
        sent.partition, sent.offset, sent.ended = f"{place.topic_id}/{place.partition}", offset, self.cluster.now

    def _on_ended(self, app: TransactionalApp, is_committed: bool | None) -> None:
        queue = self._invariants.queue
        for value in app.current.values:
            sent = self._sends[value]
            if app.current.is_exposed:
                sent.idempotent = False
            elif is_committed is not None:
                sent.outcome = "ok" if is_committed else "fail"
            if sent.outcome == "ok" and queue is not None and value in queue.jobs:
                queue.jobs[value].is_owed = True
                queue.on_stored(queue.jobs[value], sent.offset)

    # What happens to them ---

    def _change_apps(self) -> None:
        at = self.rng.randrange(len(self._ids))
        alive = self._alive(self._ids[at])
        kind = self.rng.choice(("crash", "abandon", "freeze", "zombie", "twin"))
        if len(alive) != 1:
            return
        (app,) = alive
        if kind in ("crash", "abandon"):
            app.crash()
            if kind == "abandon" and self._ids[at] != TRANSFORMER:
                self._ids[at] = f"id{len(self.apps) + 1}"  # only its timeout ends what is open
        if kind in ("freeze", "zombie"):
            app.freeze()
            self.cluster.timeline.after(int(self.rng.choice((0.2, 0.9, 1.3)) * app.timeout * SECOND), app.thaw)
        if kind in ("zombie", "twin"):
            self._start_app(app.transactional_id)

    def _operate(self) -> Steps:
        operator = self._operator
        while self._active:
            transactional_id = self.rng.choice(self._ids)
            if any(app.registered_at for app in self._alive(transactional_id)):
                answer = yield from operator.ask(messages.AbortTransaction(transactional_id=transactional_id), 2.0)
                self.observer.checks["transaction-atomic operator's aborts"] += not isinstance(answer, ZBrokerError)
            yield from operator.sleep(self.rng.uniform(0.5, 4.0))

    def _aim(self) -> None:
        self._moment = self.rng.choice(MOMENTS)

    def _on_message(self, app: TransactionalApp, node: str, message: Any) -> None:
        """Deciding and writing markers take milliseconds, which a fault at a random time hardly ever meets."""
        if type(message) is not self._moment:
            return
        self._moment = None
        victim = node if self.rng.random() < 0.6 else self.rng.choice(self.cluster.names)
        self.cluster.timeline.after(
            self.rng.randrange(50, self.rng.choice((300, 5 * MS))), partial(self._strike, victim)
        )

    def _strike(self, node: str) -> None:
        machine = self.cluster.machines[node]
        process: Process | None = machine.process
        if self._faults.strike(machine) and machine.is_up:  # one that ends is counted then
            self.observer.on_fault(process)

    # Readers ---

    def _inspect(self) -> Steps:
        """Reads from any offset, with any size and isolation. The observer checks the replies."""
        rng, inspector = self._inspector.rng, self._inspector
        while self._active:
            place = rng.choice(self._places(self._topics))
            end = self._invariants.committed_log(place.folder).end
            isolation = rng.choice(("committed", "committed", "uncommitted"))
            if rng.random() < 0.7:
                offset = max(0, end - rng.randrange(rng.choice((5, 30, end + 1))))
                size, wait = rng.choice((1, 400, 3000)), rng.choice((0, 300))
                request = messages.Fetch(
                    **place._asdict(), offset=offset, max_bytes=size, max_wait=wait, isolation=isolation
                )
            else:
                request = messages.ListOffsets(
                    **place._asdict(), at=rng.choice(("latest", "time")), isolation=rng.choice((None, isolation)),
                    timestamp=rng.choice((0, 1_790_000_000_000)) + int(1000 * rng.uniform(0, self.cluster.now)),
                )  # fmt: skip
            inspector.submit(request, patience=0.4)
            yield from inspector.sleep(rng.uniform(0.01, 0.2))

    # What is to be true after healing ---

    def stop_changes(self) -> None:
        """Ends all comings and goings: each id has one more transaction to commit."""
        self._active = False
        for app in self.apps:
            app.thaw()

    def settle(self) -> None:
        """Waits until every id has committed, and nothing is open."""
        until = self.cluster.now + SETTLE_SECONDS
        while lacks := self._lacks():
            assert self.cluster.now < until, f"transaction-ends: after {SETTLE_SECONDS} s, {'; '.join(lacks[:3])}"
            self._supervise()
            self.cluster.run(0.2)

    def _lacks(self) -> list[str]:
        lacks = [f"{each} has not committed" for each in self._ids if each not in self._done]
        return lacks + [f"{app.name} is at work" for app in self.apps if not app.stopped] + self.observer.hanging()

    def finish(self) -> list[str]:
        """Returns what is wrong at rest."""
        self.settle()
        cluster, observer = self.cluster, self.observer
        places = self._places(TRANSACTION_TOPICS)

        def is_read() -> bool:
            ends = {(each.topic, each.partition): self._invariants.committed_log(each.folder).end for each in places}
            return self._plain.is_idle and self._reader.positions == ends

        cluster.run_until(is_read, SETTLE_SECONDS, "transaction-ends: the transactions' topics are read")
        for place in self._places(self._topics):
            observer.check_replicas(cluster, place, self.rng)
        problems = [*observer.misread([*self._reads.polls, *self._history.polls]), *observer.lost()]
        for group in (GROUP, PIPELINE):
            for place in self._places(("a",)):
                asked = messages.FetchOffsets(group=group, partitions=[place.listed])
                answer = self._inspector.do(self._inspector.ask(asked, 10.0))
                assert not isinstance(answer, ZBrokerError), f"transaction-ends: {group} has no offset: {answer}"
                problems += observer.misprocessed(group, place, answer.offsets[0].offset)
        is_excused = self._faults.damage.harmed is not None or self._invariants.unclean_elections
        problems += [] if is_excused else [f"{self._reader.name} was told: {error}" for error in self._reader.errors]
        return problems[:10]
