"""Checks that readers can decode a batch's records, before the leader appends it.

A valid CRC only shows that a batch has arrived as it was sent. If a hand-written client encodes its records wrongly,
every consumer of the partition would fail at that batch. zbroker's own clients are trusted to encode correctly in
ordinary writes. Restores and replication take what is stored, without this check.

Decoding takes time on the node's loop. So a usual small batch passes by a quick test, and a large one is decoded in
steps: a `Job` here is an iterator that yields the cost of each step.
"""

from __future__ import annotations

import msgspec

from zbroker.core.broker.backlog import ITEM_US, Job
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.requests.produce_handler import is_in_log, unpacking_cost
from zbroker.errors import InvalidRecord, MessageTooLarge
from zbroker.protocol.batch import HEADER_SIZE, has_plain_records, read_header, validate_batch
from zbroker.protocol.compacted_batch import CHUNK_BYTES, CHUNK_RECORDS, iter_keys
from zbroker.protocol.frames import Frame


def is_plainly_readable(batch: Frame) -> bool:
    """Returns True for a usual small batch, whose append costs less than `check_records` would.

    The append validates the header. False refuses nothing: `check_records` decides then.
    """
    # A record takes at least one byte.
    return len(batch) <= CHUNK_RECORDS and has_plain_records(batch)


def is_checked_at_once(batch: Frame) -> bool:
    """Returns whether a batch is so small that all steps of `check_records` fit into its turn."""
    if len(batch) < HEADER_SIZE:
        return True
    header = read_header(batch)
    return header.span <= CHUNK_RECORDS and header.uncompressed_length <= CHUNK_BYTES


def check_records(partition: Partition, batch: Frame, max_length: int) -> Job:
    """Decodes a batch in steps. Raises `InvalidRecord` if that fails, unless the log has the batch already."""
    try:
        header = validate_batch(batch, max_length=max_length)
        yield unpacking_cost(batch)
        # A producer's stamp is ignored, whatever its bytes are.
        for keys in iter_keys(batch, msgspec.structs.replace(header, stamp_attributes=0)):
            yield len(keys) * ITEM_US
    except MessageTooLarge:
        if not is_in_log(partition, batch):
            raise
    except InvalidRecord as error:
        if not is_in_log(partition, batch):
            raise InvalidRecord(
                f"no reader could decode this batch, so nothing of it was stored: {error.__context__}; make each "
                "record a MessagePack array [timestamp delta, key, value, headers], with an integer as the delta, "
                "bin, str or nil as key and value, and an array of [name, value] pairs as headers"
            ) from None
