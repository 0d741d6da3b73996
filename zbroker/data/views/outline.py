"""Stores a view's *outline*, which is its input topics and its result's columns, in the metadata of the view's topic.

A query learns a topic's columns from its records. A view without rows would have no columns, and every query that names
one would fail. The outline supplies them. It cannot be kept in records, since an empty view has only tombstones, which
expire. Nor can it be in the view note, because reading a group needs another right than reading the topic.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import list_ends
from zbroker.data.archive.columns import COLUMNS_MAX
from zbroker.errors import Forbidden, InvalidRequest
from zbroker.protocol.messages import ListOffsetsReply, Topic, ViewOutline

UPGRADE_LOOK_S = 60.0
"""How often a worker asks whether the cluster's upgrade is finished."""


class OutlineWriter:
    """Keeps one view's stored outline equal to its SQL. It sends nothing while neither changes."""

    def __init__(self, client: BatchClient, warn: Callable[[str], None]) -> None:
        self._client = client
        self._warn = warn
        self._wanted: ViewOutline | None = None
        self._stored: tuple[Topic, ViewOutline | None] | None = None
        """The topic as of the worker's last takeover, and the outline that it has by now."""
        self._looks_at = -math.inf

    def expect(self, inputs: Iterable[str], columns: tuple[tuple[str, str], ...]) -> None:
        """Takes what the SQL reads and gives at present."""
        self._wanted = ViewOutline(tuple(sorted(inputs)), columns[:COLUMNS_MAX])

    def announce(self, topic: Topic, inputs: Iterable[str]) -> None:
        """Stores the inputs of a new view that waits for their first records. Nothing else tells of such a view."""
        ends = list_ends(self._client, [topic]).values()
        if topic.view is None and all(isinstance(one, ListOffsetsReply) and not one.offset for one in ends):
            with contextlib.suppress(Forbidden, InvalidRequest):  # the first refresh says what is wrong
                self._client.set_view_outline(topic, ViewOutline(tuple(sorted(inputs))))

    def store(self, topic: Topic) -> None:
        """Stores the outline if it has changed. Only the worker that has taken the topic over may call this."""
        if self._stored is None or self._stored[0] is not topic:
            self._stored = topic, topic.view
        if self._wanted is None or self._wanted == self._stored[1] or time.monotonic() < self._looks_at:
            return
        try:
            if not self._client.set_view_outline(topic, self._wanted):
                self._looks_at = time.monotonic() + UPGRADE_LOOK_S
                return
        except InvalidRequest as error:  # the rows are right, so the view goes on
            self._warn(f"while the view has no rows, queries may lack its columns, since {error}")
        self._stored = topic, self._wanted
