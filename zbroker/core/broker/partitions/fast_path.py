"""A leader's fast path for a lone record: the disk and subscribers get it before the log's bookkeeping.

Each step checks that the case is the simple one, and otherwise leaves the batch to the usual path.
"""

from __future__ import annotations

from zbroker.core.broker.partitions.push_publisher import PushPublisher
from zbroker.core.replication.replica import Replica
from zbroker.protocol.batch import BatchHeader, Buffer


def append(replica: Replica, publisher: PushPublisher, batch: Buffer, header: BatchHeader, write_now: bool) -> bool:
    """Appends a stamped batch to the log of a leader. Returns whether it is committed and pushed already."""
    leader, log = replica.leader, replica.log
    assert leader is not None
    is_written = write_now and log.write_ahead(batch, header)
    if is_written and leader.commit_ahead(header):
        publisher.publish(replica, (batch,))
        log.append_written(header)
        return True
    leader.append(batch, header, is_written=is_written)
    return False
