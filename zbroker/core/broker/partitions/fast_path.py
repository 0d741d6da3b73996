"""Appends a leader's lone batch with the least latency, by leaving the log's bookkeeping for last.

Usually a batch is first entered into the log's indexes, then written, and pushed once it is committed. If it is the
partition's only batch in this turn, the log may write it at once on this thread (`Log.write_ahead`). If this is the
only replica and no flush is required, that write commits it (`Leader.commit_ahead`). It is then pushed next, and the
log's indexes come last. Each of the two calls checks that its case is the simple one, and otherwise leaves the batch to
the usual path.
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
