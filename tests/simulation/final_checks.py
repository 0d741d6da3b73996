"""What must be true of a simulated cluster at rest: equal metadata, replicas that are equal byte for byte.

Looks at files and at applied state, and never changes anything.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from zbroker.core.log import file_names
from zbroker.core.log.cleaner.state import segment_paths
from zbroker.core.log.comparison import LogCopy, compare_copies
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.segment import DamagedRange, ScanCursor, scan_file
from zbroker.core.metadata.quorum import FOLDER
from zbroker.core.metadata.state import ClusterState
from zbroker.testing.simulator.cluster import SimulatedCluster


def find_differences(cluster: SimulatedCluster) -> list[str]:
    """A sentence for each difference between nodes that should have the same."""
    return [*_metadata_differ(cluster), *_logs_differ(cluster)]


def find_unfinished_packing(cluster: SimulatedCluster) -> Iterator[str]:
    """Yields a sentence for each log that has segments to pack, has left a file behind, or miscounts its packs."""
    for machine in cluster.up:
        disk = machine.disk
        for partition in machine.broker.replica_manager:
            log = partition.log
            if machine.disk_logs.of(log.folder).is_damaged_on_purpose:
                continue
            where = f"packs-lossless: {log.folder} at {machine.name}"
            if log.packer.backlog(log.start_offset, partition.high_watermark):
                yield f"{where} still has segments to pack"
            names = [name for name in disk.list(log.folder) if file_names.PACK in name or file_names.UNPACKING in name]
            stored = [disk.size(f"{log.folder}/{name}") for name in names]
            counted = [segment.packed_size for segment in log.segments if segment.packed_size]
            plain = sum(segment.size for segment in log.segments if not segment.packed_size)
            if stored != counted or log.stored_size != plain + sum(stored):
                yield f"{where} has {names} with {stored} bytes, and counts {counted} and {log.stored_size} in all"


def _metadata_differ(cluster: SimulatedCluster) -> Iterator[str]:
    first = None
    for machine in cluster.up:
        quorum = machine.broker.quorum
        state = (quorum.applied_offset, _state(quorum.cluster_state))
        if first is None:
            first = (machine.name, state)
        elif first[1] != state:
            yield (
                f"election-safety: the metadata of {first[0]} and {machine.name} differ, applied up to {first[1][0]} "
                f"and {state[0]}"
            )


def _state(metadata: ClusterState) -> bytes:
    """The metadata as plain data that can be compared."""
    fields = (
        metadata.cluster_id, metadata.voters, metadata.nodes, metadata.fenced, metadata.topics, metadata.topic_ids,
        metadata.next_producer_id, metadata.deletion_requests, metadata.queues,
    )  # fmt: skip
    return msgspec.msgpack.encode(fields)


def _logs_differ(cluster: SimulatedCluster) -> Iterator[str]:
    keeping: dict[str, list[str]] = {FOLDER: [machine.name for machine in cluster.up]}
    for machine in cluster.up:
        for partition in machine.broker.replica_manager:
            if machine.disk_logs.of(partition.log.folder).is_damaged_on_purpose:
                continue  # what nobody has read nobody has missed
            keeping.setdefault(partition.log.folder, []).append(machine.name)
    for folder, nodes in keeping.items():
        logs = {node: _copy(PackedFiles(cluster.machines[node].disk), folder) for node in nodes}
        for node, found in logs.items():
            if isinstance(found, str):
                yield f"durability: {folder} at {node}: {found}"
        whole = {node: found for node, found in logs.items() if not isinstance(found, str)}
        yield from _compare(folder, whole)


def _compare(folder: str, logs: dict[str, LogCopy]) -> Iterator[str]:
    reference = None
    for node, log in logs.items():
        if reference is None:
            reference = (node, log)
            continue
        at = -1
        difference = compare_copies(log, reference[1]).difference
        if difference is not None:
            at = difference.offset
        elif log.end_offset != reference[1].end_offset:
            at = min(log.end_offset, reference[1].end_offset)
        if at >= 0:
            yield f"durability: {folder} differs between {reference[0]} and {node} from offset {at} on"


def _copy(disk: PackedFiles, folder: str) -> LogCopy | str:
    """A log's bytes from its first batch to its last, or a sentence that says what is wrong."""
    paths, first, end = [], -1, 0
    for base, path in segment_paths(disk, folder):
        paths.append(path)
        for item in scan_file(disk, path, 0, ScanCursor(base), payloads=True):
            if isinstance(item, DamagedRange):
                return f"a gap at position {item.position} of {path}"
            first = item[1].base_offset if first < 0 else first
            end = item[1].next_offset
    return LogCopy(disk, paths, max(first, 0), end)
