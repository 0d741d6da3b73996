"""Decides which rows of a view with `--each` stay as they are after a restore of its input. Pure.

A restored topic may have a part of a period whose records had expired since the backup, so it no longer shows which
periods are final. The view stores that with an offset in its own topic, which is deleted and restored with the rows.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from zbroker.client.lineage import NO_END, ancestors_of
from zbroker.client.periods import EARLIEST
from zbroker.protocol.messages import GroupOffset, Topic
from zbroker.protocol.view_notes import FINAL_ROWS_TAG
from zbroker.views.definition import digest_of


class Input(Protocol):
    """A topic that is split into periods. See `Feed`."""

    topic: Topic
    archive: str
    floor: int


class FinalRows(msgspec.Struct, frozen=True, tag_field="kind", tag=FINAL_ROWS_TAG):
    """What a view stores about its rows.

    Attributes:
        floor: the highest floor of an input that a worker has seen.
        archived: how many inputs had an archive. A further archive brings whole periods back, and so voids the floor.
        origins: the digest of the inputs' first ids, which no restore changes.
        first_offset: the rows from this offset on were computed from these inputs. Earlier rows may be all that is
            left of a deleted topic.
    """

    floor: int = EARLIEST
    archived: int = 0
    origins: str = ""
    first_offset: int = NO_END

    def restored_floor(self, inputs: Sequence[Input]) -> int:
        """Returns the stored floor if an input was restored. Other inputs show their floors themselves."""
        return self._valid_floor(inputs) if any(one.topic.restored_from for one in inputs) else EARLIEST

    def updated(self, inputs: Sequence[Input], end_offset: int) -> FinalRows:
        """Returns what to store for the present inputs. `end_offset` is that of the view's topic."""
        floor = max(self._valid_floor(inputs), *(one.floor for one in inputs))
        origins = digest_of(sorted(_first_id(one.topic) for one in inputs))
        first_offset = self.first_offset if origins == self.origins else end_offset
        return FinalRows(floor, _count_archived(inputs), origins, first_offset)

    def is_behind(self, inputs: Sequence[Input]) -> bool:
        """Returns whether an input has lost further records."""
        return any(one.floor > self.floor for one in inputs)

    def _valid_floor(self, inputs: Sequence[Input]) -> int:
        return EARLIEST if _count_archived(inputs) > self.archived else self.floor


def find_final_rows(offsets: Iterable[GroupOffset]) -> FinalRows:
    """Returns what a group's offsets say about final rows."""
    for offset in offsets:
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(offset.metadata, type=FinalRows)
    return FinalRows()


def _count_archived(inputs: Sequence[Input]) -> int:
    return sum(bool(one.archive) for one in inputs)


def _first_id(topic: Topic) -> str:
    ancestors = ancestors_of(topic)
    return ancestors[0].topic_id if ancestors else topic.topic_id
