"""Real nodes on disks that a power failure has left: a write that was not flushed is there without its first block.

Nodes are killed, the log code writes on in their folders what nobody acknowledges, and the beginning of it is taken
away. Nodes then start and lead, everything acknowledged is there once, and new records are taken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from core.log.world import Inline
from support.rawclient import RawClient, batch
from support.segments import used_size_of_file

from zbroker import Consumer
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import Log, LogSettings, file_names
from zbroker.core.log.torn_writes import SECTOR
from zbroker.core.metadata.quorum import FOLDER as METADATA
from zbroker.core.metadata.raft.unapplied_entries import encode_entry
from zbroker.node.disk.files import RealFiles
from zbroker.protocol.batch import read_header, stamp
from zbroker.protocol.messages import ErrorReply, InitProducerId, Produce
from zbroker.testing.nodes import ClusterProcesses

pytestmark = pytest.mark.slow

TOGETHER = 12
"""Batches of the write that is torn."""


@contextmanager
def running(folder: Path, nodes: int) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(folder, nodes, session_timeout="5s") as cluster:
        cluster.wait_until_healed()
        yield cluster


def tear(data: Path, log_folder: str, make: Callable[[Log, int], bytearray]) -> None:
    """Writes batches to a log, one and then the others in one write, and takes the first block of that write away."""
    files = RealFiles(data)
    storage = Inline(files, lambda done: log.on_event(done, 0))
    log = Log(log_folder, LogSettings(segment_age=None), storage)
    log.open()
    storage.run_all()
    for number in range(1 + TOGETHER):
        made = make(log, number)
        log.append(made, read_header(made))
        if not number:
            torn_from = log.segments[-1].size + len(made)
    storage.run_all()
    path = file_names.path(log_folder, log.segments[-1].base_offset, file_names.LOG)
    files.write(path, torn_from, [bytes(SECTOR - torn_from % SECTOR)])
    assert log.segments[-1].size > torn_from + SECTOR, "batches follow"
    files.close()


def no_op(log: Log, _: int) -> bytearray:
    """An entry of the metadata log that changes nothing."""
    return encode_entry([], base=log.end_offset, epoch=log.last_epoch, wall=0, run_time=log.last_run_time)


def kill_all(cluster: ClusterProcesses) -> None:
    for name in cluster.nodes:
        cluster.kill(name)


def kill_all_with_equal_metadata(cluster: ClusterProcesses) -> None:
    """`tear` must not make up an entry at an offset where another node has a real one of the same epoch."""
    for _ in range(10):
        for name in cluster.nodes:
            cluster.freeze(name)  # or the controller would fence the node that is killed first
        kill_all(cluster)
        segments = [(node.data / METADATA).glob(f"*{file_names.LOG}") for node in cluster.nodes.values()]
        if len({sum(map(used_size_of_file, files)) for files in segments}) == 1:
            return
        cluster.start()
        cluster.wait_until_healed()
    pytest.fail("the metadata logs never ended at the same entry")


def values(cluster: ClusterProcesses) -> list[bytes | None]:
    with Consumer(cluster.servers, "t", start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


@pytest.mark.parametrize(("nodes", "torn"), [(1, 1), (3, 2), (3, 3)])
@pytest.mark.long_cases("3-*")
def test_metadata_logs_that_end_in_a_torn_write(tmp_path: Path, nodes: int, torn: int) -> None:
    """The nodes start, and have every topic that there was."""
    with running(tmp_path, nodes) as cluster:
        cluster.admin.create_topic("t")
        kill_all_with_equal_metadata(cluster)
        for node in [*cluster.nodes.values()][:torn]:
            tear(node.data, METADATA, no_op)
        cluster.start()
        cluster.wait_until_healed()
        assert [topic.name for topic in cluster.admin.topics()] == ["t"]
        cluster.admin.create_topic("u")


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.long_cases("3")
def test_replicas_that_end_in_the_same_torn_write(tmp_path: Path, nodes: int) -> None:
    """What was acknowledged can be read, and a producer that lived on has each of its records there once."""
    with running(tmp_path, nodes) as cluster:
        with RawClient(cluster.nodes["node1"].servers) as client:
            topic_id = client.create_topic("t")
        cluster.wait_until_healed()
        producer = ask(cluster, InitProducerId()).producer_id

        def numbered(number: int) -> bytearray:
            return batch(b"%d" % number, producer_id=producer, producer_epoch=0, base_sequence=number)

        def unacknowledged(log: Log, number: int) -> bytearray:
            made = numbered(20 + number)
            stamp(
                made, base_offset=log.end_offset, append_time=0, run_time=log.last_run_time,
                leader_epoch=log.last_epoch,
            )  # fmt: skip
            return made

        for number in range(20):
            ask(cluster, Produce(topic="t"), numbered(number))
        kill_all(cluster)
        for node in cluster.nodes.values():
            tear(node.data, partition_folder(topic_id, 0), unacknowledged)
        cluster.start()
        cluster.wait_until_healed()
        for number in range(20, 20 + TOGETHER + 8):
            ask(cluster, Produce(topic="t"), numbered(number))
        assert values(cluster) == [b"%d" % number for number in range(20 + TOGETHER + 8)]


def ask(cluster: ClusterProcesses, request: InitProducerId | Produce, *bodies: bytearray) -> Any:
    """The reply of the partition's leader."""
    leader = cluster.leader_of("t")
    assert leader is not None
    with RawClient(cluster.nodes[leader].servers) as client:
        reply = client.ask(request, *bodies)
    assert not isinstance(reply, ErrorReply), reply
    return reply
