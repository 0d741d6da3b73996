"""Devices and transactions write two topics, and an operator erases keys and periods of them, whatever goes wrong."""

from __future__ import annotations

from collections.abc import Generator
from itertools import count

from simulation.erasure_invariants import ErasureObserver, Row, Selection, rows_of, split
from simulation.invariants import Invariants, rebuilt

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import DataDamaged, ZBrokerError
from zbroker.protocol import markers, messages
from zbroker.protocol.batch import crc32c, encode_batch
from zbroker.protocol.erasures import make_erasure
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.timeline import MS

READINGS, TABLE = ERASED_TOPICS = ("meters", "customers")
KEYS = (b"ann", b"bob", b"cy", b"dee", b"eve")
TIMES = range(1000, 2000)
FINISH_SECONDS = 150.0
ZSTD = 2

Steps = Generator[int | tuple, object, None]
"""Yields a pause in ms, or a node, a request and a body, and is sent the answer."""


class ErasureWorkload:
    """`meters` keeps everything, and `customers` is compacted. No write is repeated, so no value is doubled."""

    def __init__(self, cluster: SimulatedCluster, invariants: Invariants, fsyncs: tuple[str, ...], insync: int) -> None:
        self._cluster = cluster
        self._invariants = invariants
        self.observer = invariants.erasures = ErasureObserver(invariants.committed_log)
        self._rng = rng = cluster.new_random("erasures")
        self._client = SimulatedAdmin("eraser", cluster)
        self._numbers = count()
        self._is_active = True
        most = min(2, len(cluster.names))
        common = {"partitions": 1, "fsync": rng.choice(fsyncs), "min_insync": rng.randint(min(insync, most), most)}
        sizes = ("4KiB", "16KiB", "1MiB")
        self._ids = {
            READINGS: self._client.create_topic(READINGS, segment_size=rng.choice(sizes), **common),
            TABLE: self._client.create_topic(TABLE, segment_size=rng.choice(sizes), cleanup="compact", **common),
        }
        self.observer.topic_ids = set(self._ids.values())
        for steps in (self._write(READINGS, 30), self._write(TABLE, 200), self._read(), self._erase()):
            self._run(steps)
        if rng.random() < 0.6:
            self._run(self._transact())

    def stop_changes(self) -> None:
        self._is_active = False

    def _run(self, steps: Steps, answer: object = None, body: bytes | None = None) -> None:
        self._body = body
        try:
            step = steps.send(answer)
        except StopIteration:
            return
        if isinstance(step, int):
            self._cluster.timeline.after(step * MS, lambda: self._run(steps))
            return
        node, request, batch = step
        client = self._client
        client.network.send(
            client.addresses[node], request, lambda _call, outcome, got, _at: self._run(steps, outcome, got),
            now=client.now, timeout=1.0, body=batch,
        )  # fmt: skip
        client.wake_soon()

    def _folder(self, topic: str) -> str:
        return partition_folder(self._ids[topic], 0)

    def _leader(self, topic: str) -> str:
        known = self._invariants.metadata.topics.get(self._ids[topic])
        return (known and known.partitions[0].leader) or self._rng.choice(self._cluster.names)

    # Clients ---

    def _value(self) -> bytes:
        number = b"%d" % next(self._numbers)
        return b"<%b:%08x>" % (number, crc32c(number))

    def _batch(self, **producer: int) -> bytearray:
        rng = self._rng
        size = rng.choice((1,) * 18 + (3, 8))
        times = [rng.choice(TIMES) for _ in range(size)]
        records = [(time - times[0], rng.choice(KEYS), self._value(), ()) for time in times]
        codec = ZSTD if size > 3 else 0
        return encode_batch(records, base_timestamp=times[0], max_timestamp=max(times), codec=codec, **producer)

    def _write(self, topic: str, pause_ms: int) -> Steps:
        while self._is_active:
            acks = self._rng.choice(("all", "leader", "leader"))
            request = messages.Produce(topic=topic, topic_id=self._ids[topic], acks=acks, timeout=800)
            yield self._leader(topic), request, self._batch()
            yield self._rng.randint(1, pause_ms)

    def _transact(self) -> Steps:
        """Leaves each transaction open for a while, so that erasures meet open ones, and markers in later segments."""
        rng = self._rng
        while self._is_active:
            yield rng.randint(50, 1000)
            found = yield rng.choice(self._cluster.names), messages.FindCoordinator(transactional_id="billing"), None
            if isinstance(found, ZBrokerError):
                continue
            request = messages.InitProducerId(transactional_id="billing", transaction_timeout=4000)
            got = yield found.node, request, None
            if isinstance(got, ZBrokerError):
                continue
            producer = {"producer_id": got.producer_id, "producer_epoch": got.producer_epoch}
            topic, sequence = rng.choice((READINGS, READINGS, TABLE)), 0
            for _ in range(rng.randint(1, 3)):
                batch = self._batch(base_sequence=sequence, **producer)
                sequence += len(rows_of("", bytes(batch)))
                request = messages.Produce(topic=topic, topic_id=self._ids[topic], transaction="billing", adds=True)
                yield self._leader(topic), request, batch
                yield rng.randint(1, 700)
            ending = messages.EndTransaction(transactional_id="billing", commit=rng.random() < 0.6, **producer)
            yield found.node, ending, None

    def _read(self) -> Steps:
        rng = self._rng
        while self._is_active:
            topic = rng.choice((READINGS, READINGS, TABLE))
            offset = rng.choice((0, rng.randint(0, self._invariants.committed_log(self._folder(topic)).end)))
            request = messages.Fetch(
                topic=topic, topic_id=self._ids[topic], offset=offset, max_bytes=4000, packs=rng.random() < 0.5,
                isolation=rng.choice(("committed", "uncommitted")), since=rng.choice((None, None, rng.choice(TIMES))),
            )  # fmt: skip
            yield self._leader(topic), request, None
            yield rng.randint(10, 200)

    def _erase(self) -> Steps:
        rng = self._rng
        while self._is_active:
            yield rng.choice((100, 1000, 2500, 5000))
            topic, name = rng.choice((READINGS, READINGS, TABLE)), f"e{next(self._numbers)}"
            end = yield self._leader(topic), messages.ListOffsets(topic=topic, topic_id=self._ids[topic]), None
            if isinstance(end, ZBrokerError):
                continue
            yield rng.choice((0, 0, 2000))  # the operator reads the question
            ends = ((end.offset, end.leader_epoch),)
            keys = tuple(rng.sample(KEYS, rng.choice((1, 1, 2))))
            since = until = None
            if topic == READINGS and rng.random() < 0.6:
                since = rng.choice(TIMES)
                until, keys = since + 300, rng.choice((keys, ()))
            request = messages.CompactTopic(name=topic, topic_id=self._ids[topic], erasure_id=name, ends=ends)
            if topic == READINGS or rng.random() < 0.7:
                self.observer.selections[name] = Selection({self._folder(topic): ends[0]}, keys, since, until)
                erasure = make_erasure(name, ends, keys, since, until)
                request = messages.EraseRecords(name=topic, topic_id=self._ids[topic], erasure=erasure)
            for _ in range(10):
                answer = (yield rng.choice(self._cluster.names), request, None) if self._is_active else None
                if not isinstance(answer, ZBrokerError):
                    break
                yield 300

    # After the healing ---

    def finish(self, *, may_have_damage: bool) -> list[str]:
        """Waits until all replicas have finished, searches all disks, and compares what a reader gets."""
        cluster = self._cluster
        try:
            cluster.run_until(lambda: not self._unfinished(), FINISH_SECONDS)
        except AssertionError as error:
            if not str(error).startswith("not within"):
                raise
            return self._unfinished()
        problems = []
        for topic in ERASED_TOPICS:
            for machine in cluster.up:
                partition = machine.broker.replica_manager.find(self._ids[topic], 0)
                if partition is None or not partition.log.eraser.pending:
                    self.observer.check_files(machine, self._folder(topic), is_kept=partition is not None)
            problems += self._compare(topic, may_have_damage)
        return problems

    def _unfinished(self) -> list[str]:
        """A block that stays unreadable may have intact records, so its segment stays until a person decides."""
        return [
            f"erasure-bytes: {machine.name} has not finished in {partition.name}: {partition.log.eraser.obstacle}"
            for machine in self._cluster.up
            for partition in machine.broker.replica_manager
            if partition.log.eraser.pending and "fails to read" not in partition.log.eraser.obstacle
        ]

    def _compare(self, topic: str, may_have_damage: bool) -> list[str]:
        expected, got, skipped = self._shown_rows(topic), [], []
        end = self._invariants.committed_log(self._folder(topic)).end

        def read_all() -> Steps:
            offset = 0
            while offset < end:
                request = messages.Fetch(topic=topic, topic_id=self._ids[topic], offset=offset, packs=True)
                reply = yield self._leader(topic), request, None
                if isinstance(reply, DataDamaged) and may_have_damage:
                    skipped.extend(range(offset, reply.details["next"]))
                    offset = reply.details["next"]
                elif isinstance(reply, ZBrokerError) or reply.next_offset == offset:
                    yield 100
                else:
                    batches = split(rebuilt(self._body or b""))
                    got.extend(row for batch in batches for row in rows_of(self._folder(topic), batch) if row)
                    offset = reply.next_offset
            skipped.append(-1)

        self._run(read_all())
        self._cluster.run_until(lambda: -1 in skipped, 30, f"{topic} is read")
        needed = {row.key: row for row in expected}.values() if topic == TABLE else expected
        self.observer.checks["erasure-exact rows"] += len(needed)
        missing = [f"erasure-exact: {row} is lost" for row in sorted({*needed} - {*got}) if row.offset not in skipped]
        surplus = [f"erasure-reads: {row} is read" for row in sorted({*got} - {*expected}) if row.offset < end]
        return missing[:3] + surplus[:3]

    def _shown_rows(self, topic: str) -> list[Row]:
        """The committed rows that are neither aborted nor erased."""
        folder, observer = self._folder(topic), self.observer
        gone = observer.known_to(self._cluster.up[0], folder)
        rows, commits = [], {}
        for stored in reversed(self._invariants.committed_log(folder).batches):
            header, written = observer.written[folder, stored.base, stored.epoch]
            if header.is_marker:
                commits[header.producer_id] = markers.read_marker(header).commit
            elif not header.is_transactional or commits.get(header.producer_id):
                rows += [row for row in written if row and not any(each.selects(row) for each in gone)]
        return sorted(rows)
