"""Lone records that the application's thread sends itself, to a real node: whatever interrupts it, nothing is torn."""

from __future__ import annotations

import itertools
import signal
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from client.tracing import interrupted

from zbroker import Admin, Consumer, DeliveryTimeout, Producer, Record
from zbroker.base.gil_send import CAN_KEEP_GIL
from zbroker.client.network import sockets
from zbroker.testing.nodes import ClusterProcesses, wait_for

_topics = (f"t{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path_factory.mktemp("direct"), 1) as cluster:
        yield cluster


class Lone(Producer):
    """A producer with a new topic."""

    def __init__(self, cluster: ClusterProcesses, partitions: int = 1, **options: Any) -> None:
        super().__init__(cluster.servers, **{"linger_ms": 0} | options)
        self.servers, self.topic = cluster.servers, next(_topics)
        self.direct = self._connection.handler.direct_sender
        with Admin(self.servers) as admin:
            admin.create_topic(self.topic, partitions=partitions, fsync="never")

    def calm_down(self) -> None:
        """Waits until the next record can take the fast path."""
        self.flush(20)
        self.send(self.topic, b"calm").result(20)
        wait_for(lambda: self.direct._send_frames, 10, "the client's thread to sleep")

    def stored(self) -> list[Record]:
        self.flush(20)
        with Consumer(self.servers, self.topic, start="earliest", until_end=True) as consumer:
            return [record for record in consumer if record.value != b"calm"]


@pytest.mark.parametrize(("compression", "linger_ms"), [("none", 0), ("zstd", 0), *[("none", None)] * CAN_KEEP_GIL])
def test_a_record_arrives_whole(cluster: ClusterProcesses, compression: str, linger_ms: float | None) -> None:
    told: list[Any] = []
    with Lone(cluster, compression=compression, linger_ms=linger_ms) as producer:
        for value in (b"v" * 500, None, b""):
            producer.calm_down()
            producer.send(
                producer.topic, value, b"k", timestamp=1_700_000_000_000, headers={"h": b"1"},
                on_delivery=lambda metadata, _: told.append((metadata.offset, metadata.timestamp)),
            )  # fmt: skip
        records = producer.stored()
    assert producer.direct.count
    assert [(r.key, r.value, r.headers) for r in records] == [
        (b"k", v, (("h", b"1"),)) for v in (b"v" * 500, None, b"")
    ]
    assert told == [(r.offset, r.timestamp) for r in records] == [(n, 1_700_000_000_000) for n in (1, 3, 5)]


def test_records_without_a_key_go_to_all_partitions(cluster: ClusterProcesses) -> None:
    with Lone(cluster, partitions=2) as producer:
        partitions = [producer.send(producer.topic, b"").result(10).partition for _ in range(12)]
    assert sorted(partitions[2:]) == [0] * 5 + [1] * 5


def test_ctrl_c_at_each_call(cluster: ClusterProcesses) -> None:
    with Lone(cluster) as producer:
        for at in itertools.count(1):
            producer.calm_down()
            came = interrupted(lambda at=at: producer.send(producer.topic, b"%d" % (2 * at)), at)
            producer.send(producer.topic, b"%d" % (2 * at + 1))
            if not came:
                break
        numbers = [int(record.value) for record in producer.stored()]
        assert producer._accumulator.free_bytes == producer._accumulator.buffer_bytes
    assert at > 15
    assert numbers == sorted(set(numbers))
    assert {*range(3, 2 * at + 2, 2), 2 * at} <= set(numbers)


@pytest.mark.parametrize("frames", [1, 2])
def test_ctrl_c_behind_a_frame(cluster: ClusterProcesses, monkeypatch: pytest.MonkeyPatch, frames: int) -> None:
    real, sent = sockets.send_keeping_gil, []

    def send(*frame: Any) -> None:
        real(*frame)
        if threading.current_thread() is threading.main_thread():
            sent.append(frame)
            if len(sent) == frames:
                raise KeyboardInterrupt

    def is_interrupted() -> bool:
        producer.calm_down()
        values.append(b"%d" % len(values))
        with monkeypatch.context() as patch:
            patch.setattr(sockets, "send_keeping_gil", send)
            return interrupted(lambda: producer.send(producer.topic, values[-1]), -1)

    values: list[bytes] = []
    with Lone(cluster) as producer:
        wait_for(is_interrupted, 20, "a record that takes the fast path")
        producer.send(producer.topic, b"next")
        assert [record.value for record in producer.stored()] == [*values, b"next"]


def test_a_record_expires_although_nobody_answers_or_waits(cluster: ClusterProcesses) -> None:
    errors: list[Any] = []
    (node,) = cluster.nodes.values()
    with Lone(cluster, delivery_timeout=2) as producer:
        producer.calm_down()
        node.send_signal(signal.SIGSTOP)
        try:
            producer.send(producer.topic, b"", on_delivery=lambda _, error: errors.append(error))
            wait_for(lambda: errors, 10, "the outcome")
        finally:
            node.send_signal(signal.SIGCONT)
    assert isinstance(errors[0], DeliveryTimeout)
    assert errors[0].outcome_unknown


def test_threads_keep_their_order(cluster: ClusterProcesses) -> None:
    def send(key: bytes) -> None:
        for number in range(150):
            delivery = producer.send(producer.topic, b"%d" % number, key)
            if number % 7:
                delivery.result(20)

    with Lone(cluster) as producer:
        threads = [threading.Thread(target=send, args=(key,)) for key in (b"a", b"b")]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        records = producer.stored()
    for key in (b"a", b"b"):
        assert [int(record.value) for record in records if record.key == key] == list(range(150))


def test_subclasses_of_str_and_int_are_taken_on_both_paths(cluster: ClusterProcesses) -> None:
    name, timestamp = type("Name", (str,), {})("h"), type("Time", (int,), {})(1_700_000_000_000)
    with Lone(cluster) as producer:
        for _ in range(2):
            producer.send(producer.topic, b"", timestamp=timestamp, headers={name: b""})
            producer.calm_down()
        assert [(r.timestamp, r.headers) for r in producer.stored()] == [(timestamp, (("h", b""),))] * 2


def test_the_record_behind_a_larger_batch_opens_a_batch(cluster: ClusterProcesses) -> None:
    """In a tight loop, it would else be sent alone after every batch, and take one of the five places in flight."""
    with Lone(cluster) as producer:
        producer.send_many(producer.topic, [b""] * 10).result(20)
        wait_for(lambda: producer.direct._send_frames, 10, "the client's thread to sleep")
        producer.send(producer.topic, b"").result(20)
    assert producer.direct.count == 0
