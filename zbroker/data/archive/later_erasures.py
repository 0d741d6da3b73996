"""Keeps a reader from working with a topic's metadata that lack an erasure which a partition's leader already knows.

Queries and views hide erased records in their local files and in archives, by the list of erasures in the topic's
metadata. The node that supplied the metadata may be behind. The reader would then show erased records from its files,
perhaps beside their corrections from the log. So a leader names its last erasure when it reports a partition's offsets.
If the metadata lack that erasure, the reader fetches them again and starts over.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from zbroker.client.admin import operations
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import Listed, list_ends
from zbroker.errors import TopicChanged
from zbroker.protocol import messages
from zbroker.protocol.erasures import erasures_after

Result = TypeVar("Result")

_RETRY_S = 0.05


class LaterErasure(TopicChanged):
    """The topic has to be described again."""


def list_current_ends(client: Admin, topics: Sequence[messages.Topic]) -> Listed:
    """Returns what `list_ends` does. Raises `LaterErasure`."""
    listed = list_ends(client, topics)
    by_name = {topic.name: topic for topic in topics}
    for tp, ends in listed.items():
        if isinstance(ends, messages.ListOffsetsReply):
            _check(by_name[tp.topic], ends)
    return listed


def check_with_leader(client: Admin, topic: messages.Topic, partition: int) -> None:
    """Raises `LaterErasure` if one partition's leader knows one."""
    _check(topic, run_operation(client, operations.reader_of(topic, partition).offsets))


def with_current_erasures(client: BatchClient, attempt: Callable[[], Result]) -> Result:
    """Repeats an attempt that describes its topics anew, for as long as the describing node is behind a leader."""
    deadline = None
    while True:
        try:
            return attempt()
        except LaterErasure:
            deadline = deadline or time.monotonic() + client.timeout
            if time.monotonic() > deadline:
                raise
        time.sleep(_RETRY_S)


def _check(topic: messages.Topic, ends: messages.ListOffsetsReply) -> None:
    if erasures_after(topic.erasures, ends.erasure) is None:
        raise LaterErasure(f"records of {topic.name} were erased, which not all nodes know yet; try again")
