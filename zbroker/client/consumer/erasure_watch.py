"""Tells a program that keeps what it has consumed about new erasures. Internal.

An erasure removes records from the log, but sends consumers no record. A program with its own copy of the records has
to remove them too, so it looks for new erasures in the topics' metadata.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.client.consumer.consumer import Consumer
from zbroker.protocol.erasures import erasures_after, last_erasure_id
from zbroker.protocol.messages import Erasure


class ErasureWatch:
    """Looks at a consumer's metadata, which costs no request."""

    def __init__(self) -> None:
        self._ids: dict[str, str] = {}
        self._seen: tuple[int, int] | None = None

    def take_new(self, consumer: Consumer) -> Sequence[Erasure]:
        """Returns the erasures of the consumer's topics that no earlier call has returned, apart from compactions."""
        metadata = consumer._fetcher.context.metadata
        if self._seen == (now := (id(metadata), metadata.update_count)):
            return ()
        self._seen = now
        found: list[Erasure] = []
        for view in list(metadata.topics.values()):
            if view.erasures:
                new = erasures_after(view.erasures, self._ids.get(view.topic_id, ""))
                found += view.erasures if new is None else new
                self._ids[view.topic_id] = last_erasure_id(view.erasures)
        return [erasure for erasure in found if not erasure.is_compaction]
