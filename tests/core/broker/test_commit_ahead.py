"""The only replica of a partition says and writes the same, whether or not it commits ahead of its bookkeeping.

Each seed runs twice on a storage that always writes at once, the second time with `Leader.commit_ahead` shut.
"""

from __future__ import annotations

import errno
import random
from collections import Counter
from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode, rows

from zbroker.core.log import file_names
from zbroker.core.replication.leader import Leader
from zbroker.protocol.batch import Buffer, encode_batch
from zbroker.protocol.messages import AlterTopic, DeleteRecords, Fetch, Produce, ProduceReply
from zbroker.testing.simulator.disk import SimulatedStorage

CHANGES: list[dict[str, int | str]] = [
    {"fsync": "always"}, {"fsync": "never"}, {"fsync": "interval"}, {"fsync": "never"},
    {"segment_size": "1MiB"}, {"segment_size": "64MiB"}, {"segment_age": "1s"}, {"segment_age": "1d"},
    {"retention": "1s"}, {"retention": "7d"}, {"timestamp": "append"},
]  # fmt: skip


class Run:
    """Random requests and faults on one node."""

    def __init__(self, patch: pytest.MonkeyPatch, seed: int, *, fast: bool) -> None:
        self.rng, self.node = random.Random(seed), SimulatedNode()
        self.taken: Counter[str] = Counter()
        self.said: list[Any] = []
        self.values: dict[int, bytes] = {}
        self.acknowledged: dict[int, bytes] = {}
        self.sequence = 0
        real = Leader.commit_ahead

        def commit_ahead(leader: Leader, header: Any) -> bool:
            is_committed = fast and real(leader, header)
            self.taken["commit_ahead"] += is_committed
            return is_committed

        patch.setattr(Leader, "commit_ahead", commit_ahead)
        patch.setattr(SimulatedStorage, "write_now", lambda _storage, *write: self._write_now(*write))
        self.node.start()
        self.node.create(fsync="never", cleanup=self.rng.choice(["delete", "delete", "compact"]))

    def _write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:
        is_short = self.rng.random() < 0.05
        try:
            part = batch[: len(batch) // 2] if is_short else batch
            self.node.disk.write(file_names.path(folder, base, file_names.LOG), position, [part])
        except OSError as error:
            self.taken[errno.errorcode[error.errno or 0]] += 1
            return False
        return not is_short

    def step(self, number: int) -> None:
        node, rng = self.node, self.rng
        partition = next(each for each in node.broker.replica_manager if each.topic == "t")
        match rng.choices(["produce", "tick", "alter", "fetch", "delete", "disk", "restart"], [50, 15, 5, 8, 2, 3, 1]):
            case ["produce"]:
                self._produce(b"%d" % number * rng.choice([1, 1, 1, 100, 40_000]))
            case ["tick"]:
                node.tick(rng.choice([10, 100, 1100]))
            case ["alter"]:
                node.send(AlterTopic(name="t", settings=rng.choice(CHANGES), request_id=str(number)))
            case ["fetch"]:
                node.send(Fetch(topic="t", offset=max(partition.high_watermark, 0), max_wait=500))
            case ["delete"]:
                node.send(DeleteRecords(topic="t", before_offset=max(partition.high_watermark - rng.randrange(3), 0)))
            case ["disk"]:
                node.disk.free_bytes = node.disk.used + 150 if rng.random() < 0.3 else None
            case ["restart"]:
                self._note()
                node.kill()
                node.disk.free_bytes = None
                node.start()
        for _ in range(rng.choice([0, 1, 3, 100, 100])):
            node.step()

    def _produce(self, value: bytes) -> None:
        acks: Any = self.rng.choice(["all", "all", "leader", "none"])
        producer = (1, 0, self.sequence) if acks == "all" and self.rng.random() < 0.5 else (-1, -1, -1)
        self.sequence += producer[0] > 0
        for _ in range(self.rng.choice([1, 2]) if producer[0] > 0 else 1):
            batch = encode_batch(
                [(0, b"key", value, ())], base_timestamp=1000, max_timestamp=1000,
                producer_id=producer[0], producer_epoch=producer[1], base_sequence=producer[2],
            )  # fmt: skip
            number = self.node.send(Produce(topic="t", acks=acks), batch)
            self.values[number] = value
            if acks == "none":
                self.node.asked.discard((b"c", number))

    def _note(self) -> None:
        """Checks and keeps what this start of the node has said."""
        transport = self.node.transport
        self.said.append((transport.replies, transport.pushes))
        offsets = []
        for _, head, batch in transport.pushes:
            for offset, value in rows(batch or b""):
                assert offset < head.high_watermark
                assert self.acknowledged.setdefault(offset, value or b"") == value
                offsets.append(offset)
        assert offsets == sorted(set(offsets))
        for (_, number), [(reply, _)] in transport.replies.items():
            if isinstance(reply, ProduceReply):
                assert self.acknowledged.setdefault(reply.base_offset, self.values[number]) == self.values[number]
        assert len(set(self.acknowledged.values())) == len(self.acknowledged)

    def finish(self) -> None:
        node = self.node
        node.disk.free_bytes = None
        for _ in range(30):
            node.tick()
            node.run()
        self._note()
        node.check_idle()
        self.said.append(node.read())
        assert all(self.acknowledged.get(offset, value) == value for offset, value in self.said[-1])
        assert isinstance(node.ask(Produce(topic="t"), encode_batch(
            [(0, b"key", b"last", ())], base_timestamp=1, max_timestamp=1)), ProduceReply)  # fmt: skip


@pytest.mark.long_cases("[1-4]")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_it_says_the_same_without_committing_ahead(seed: int) -> None:
    runs = []
    for fast in (True, False):
        with pytest.MonkeyPatch.context() as patch:
            runs.append(run := Run(patch, seed, fast=fast))
            for number in range(1000, 1400):
                run.step(number)
            run.finish()
    assert runs[0].said == runs[1].said
    assert runs[0].taken["commit_ahead"]
