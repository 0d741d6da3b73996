"""Deletes records as `zbroker app run --afresh` deletes outdated results."""

from zbroker.client.admin.operations import delete_records
from zbroker.protocol.unreadable import VOID


def discard_results(admin, topic, before):
    """Deletes the records of partition 0 before an offset, and marks them as void."""
    admin._run(delete_records(topic, 0, before, VOID))
