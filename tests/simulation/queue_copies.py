"""What the simulated disks have of queues' copies of records."""

from __future__ import annotations

from simulation.erasure_invariants import stored_batches
from simulation.kept_bytes_invariants import TrueFiles

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.groups.records import partition_of
from zbroker.core.queues import records
from zbroker.protocol.batch import decode_records, read_header
from zbroker.shared.topics import QUEUES_TOPIC


def committed_copies(cluster, invariants, queue: str) -> set[bytes]:
    """Returns the values of which a queue has committed copies."""
    topic = invariants.metadata.topic_by_name(QUEUES_TOPIC)
    folder = partition_folder(topic.topic_id, partition_of(queue, len(topic.partitions)))
    committed = {(each.base, each.epoch) for each in invariants.committed_log(folder).batches}
    batches = {}
    for machine in cluster.machines.values():
        for batch in stored_batches(machine.disk, folder):
            header = read_header(batch)
            if (header.base_offset, header.leader_epoch) in committed:
                batches[header.base_offset] = batch, header
    stored = {}
    for _, (batch, header) in sorted(batches.items()):
        for record in decode_records(batch, 0, header):
            if record is not None and record[1] != records.TRACES_KEY:
                records.replay(stored, record)
    partitions = [partition for each in stored.values() for partition in each.partitions.values()]
    copies = [records.decode_copy(value).record for each in partitions for value in each.copies.values()]
    return {copy.value for copy in copies if copy is not None}


def files_with(disk, wanted: bytes, folder: str = "") -> list[str]:
    """Returns the files of a disk that contain some bytes."""
    found = []
    for path in (f"{folder}/{name}".lstrip("/") for name in disk.list(folder)):
        if (size := disk.size(path)) < 0:
            found += files_with(disk, wanted, path)
        elif wanted in TrueFiles(disk).read(path, 0, size):
            found.append(path)
    return found
