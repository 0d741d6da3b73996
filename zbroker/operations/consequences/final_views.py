"""Finds the views that have final rows, so that commands can warn before they delete or erase what those depend on.

A view cannot compute its final rows again, since their records have expired, so its topic may be their only copy. The
view's worker knows which rows are final, but it may be stopped. So this module reads what a worker would read, the
offsets of the view's group and the starts of its inputs, and asks the same pure modules: `finality` and `covered_rows`.

- `find_final_views`: which of some topics or groups cannot be deleted without losing final rows.
- `find_erased_finals`: which final rows an erasure deletes, and which it leaves although they count erased records.
- `find_ignoring_views`: which views would not count a new record with an old timestamp.
- `store_losses`: writes into the views' groups what their inputs have lost, before these are emptied. It is the only
  function here that changes anything.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from zbroker.base.text import join_names
from zbroker.client.admin import operations
from zbroker.client.admin.requests import GroupCoordinator
from zbroker.client.admin.selected_records import list_ends, offsets_below, scan
from zbroker.client.expiry import find_newest_before
from zbroker.client.periods import EARLIEST, LATEST, Period
from zbroker.data.views import rules
from zbroker.data.views.covered_rows import Cover, Reach, Row, cover_of, open_covers, reach_of, read_row
from zbroker.data.views.definition import Note, find_note
from zbroker.data.views.final_rows import FinalRows, find_final_rows
from zbroker.data.views.finality import Finality, decide
from zbroker.data.views.grid import Grid, local_period_at
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.formats.zones import parse_zone
from zbroker.operations.consequences.copies import fetch_all_offsets, fetch_offsets
from zbroker.protocol import messages
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.copies import MIRROR
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.unreadable import VOID
from zbroker.protocol.view_notes import is_final_rows_note


class _View(NamedTuple):
    """A view as its group shows it. The note is None if it went with the offsets of a deleted input."""

    topic: messages.Topic
    note: Note | None
    stored: FinalRows
    offsets: Sequence[messages.GroupOffset]

    def reads(self, topic_ids: Collection[str]) -> bool:
        return any(one.topic_id in topic_ids and one.topic != self.topic.name for one in self.offsets)


@dataclass
class _Input:
    """A topic as a view's worker would find it. See `final_rows.Input`."""

    topic: messages.Topic
    complete_from: int
    log_starts: Mapping[int, int]
    erasure: str
    is_replaced: bool = True
    archive: str = ""


@dataclass
class ErasedFinals:
    """What an erasure does to final rows.

    Attributes:
        deleted: by view, how many rows it deletes.
        uncounted: the views that may lose rows, but cannot be read or do not answer.
        keeping: the views that keep rows which may count erased records, and whether that is certain.
        keys: the erased keys that final rows show.
        is_estimate: whether `deleted` may be too high, since a view has not stored which column has the key.
        has_hidden_views: whether views that the user may not see may have final rows.
        mirrors: the topic's mirrors, whose views may be in another cluster.
        view_ids: the topics of the views that read the erased topic, also through other views.
    """

    deleted: dict[str, int] = field(default_factory=dict)
    uncounted: list[str] = field(default_factory=list)
    keeping: dict[str, bool] = field(default_factory=dict)
    keys: set[bytes] = field(default_factory=set)
    is_estimate: bool = False
    has_hidden_views: bool = False
    mirrors: Sequence[str] = ()
    view_ids: Collection[str] = ()


async def find_final_views(names: Collection[str]) -> list[str]:
    """Returns those of some names that are views with final rows. If a node does not answer, a name counts as one."""
    topics = (await operations.metadata(None)).topics
    views, found = await _fetch_views(topic for topic in topics if topic.name in names)
    for view in views:
        if not any(is_final_rows_note(one.metadata) for one in view.offsets):
            continue
        try:
            # Rows below `first_offset` may be all that is left of a deleted topic.
            if view.note is None or view.stored.first_offset or (await _decide(view, topics)).final:
                found.append(view.topic.name)
        except ZBrokerError:
            found.append(view.topic.name)
    return sorted(found)


def final_loss(views: Sequence[str]) -> str:
    """Returns what a user agrees to before the topics or groups of these views go; empty if there are none."""
    return f"lose the final rows of {join_names(views)}, which cannot be computed again" if views else ""


async def find_erased_finals(topic: messages.Topic, erasure: messages.Erasure) -> ErasedFinals:
    """Returns what an erasure of a topic does to the final rows of the views that read it, also through other views."""
    cluster = await operations.metadata(None)
    views, silent = await _fetch_views(cluster.topics)
    found = ErasedFinals()
    if (silent or (cluster.user and not cluster.is_admin)) and await _has_lost_records(topic):
        found.uncounted, found.has_hidden_views = silent, bool(cluster.user and not cluster.is_admin)
    if erasure.reopens and topic.settings["cleanup"] == "delete":
        found.mirrors = await _find_mirrors(topic)
    reached = {topic.topic_id}
    while more := {view.topic.topic_id for view in views if view.reads(reached)} - reached:
        reached |= more
    found.view_ids = reached - {topic.topic_id}
    for view in views:
        may_lose = (erasure.reopens or erasure.is_whole_keys) and view.stored.splits_only(topic)
        if view.note is None:  # the input was deleted, and is restored
            found.uncounted += [view.topic.name] if may_lose else []
        elif view.note.definition.each and (view.reads(reached) or may_lose):
            try:
                await _count(view, topic, erasure, await _decide(view, cluster.topics), found)
            except ZBrokerError:
                if view.stored.lost_until([await _find_input(topic)]) > EARLIEST:
                    found.keeping[view.topic.name] = False
                    found.uncounted += [view.topic.name] if may_lose else []
    return found


async def find_ignoring_views(name: str, time: int, key: bytes | None) -> list[str]:
    """Returns the views for which a new record of a topic is late, since later records have expired."""
    _, topic = await operations.find_topic(name, "write")
    if time >= (await _find_input(topic)).complete_from:
        return []
    topics = (await operations.metadata(None)).topics
    found = []
    for view in (await _fetch_views(topics))[0]:
        if view.note and view.note.definition.each and view.stored.splits(topic) and view.reads([topic.topic_id]):
            finality = await _decide(view, topics)
            is_keyed = view.stored.keyed_by != ""
            row = Row("", time, "", is_keyed=is_keyed, key=key if is_keyed else None)
            if finality.is_final(time) and not any(cover.has(row) for cover in finality.reopened):
                found.append(view.topic.name)
    return found


async def store_losses(names: Collection[str]) -> None:
    """Has the views of some topics store what these have lost, since the topics forget that when they are emptied."""
    topics = (await operations.metadata(None)).topics
    inputs = [await _find_input(topic) for topic in topics if topic.name in names]
    if not (inputs := [one for one in inputs if one.complete_from > EARLIEST]):
        return
    views, silent = await _fetch_views(topics)
    if silent:
        raise InvalidRequest(f"{join_names(silent)} may be views with final rows, and do not answer; try again")
    for view in views:
        stored = view.stored
        for one in inputs:
            stored = stored.with_loss(one.topic, one.complete_from)
        if stored != view.stored:
            text = msgspec.json.encode(stored).decode()
            own = [msgspec.structs.replace(o, metadata=text) for o in view.offsets if is_final_rows_note(o.metadata)]
            request = messages.CommitOffsets(group=view.topic.name, offsets=own)
            await operations.ask(request, messages.CommitOffsetsReply, GroupCoordinator(view.topic.name))


async def _fetch_views(topics: Iterable[messages.Topic]) -> tuple[list[_View], list[str]]:
    """Returns the views among some topics, and the topics whose groups do not answer."""
    compacted = {topic.name: topic for topic in topics if topic.settings.get("cleanup") == "compact"}
    groups, silent = await fetch_offsets(compacted)  # whoever runs a view has the right to its group
    views = []
    for name, offsets in groups.items():
        note = find_note(offsets)
        if note is not None or any(is_final_rows_note(one.metadata) for one in offsets):
            views.append(_View(compacted[name], note, find_final_rows(offsets), offsets))
    return sorted(views, key=lambda view: view.topic.name), silent


async def _find_mirrors(topic: messages.Topic) -> list[str]:
    groups, _ = await fetch_all_offsets()
    copies = (one.followed for offsets in groups.values() for one in offsets if one.topic_id == topic.topic_id)
    return sorted({copy.name for copy in copies if copy and copy.kind == MIRROR})


async def _has_lost_records(topic: messages.Topic) -> bool:
    is_split = topic.settings["cleanup"] == "delete"
    return is_split and (bool(topic.restored_from) or any(end.log_start_offset for end in await list_ends(topic)))


async def _find_input(topic: messages.Topic) -> _Input:
    ends = await list_ends(topic)
    complete_from = EARLIEST
    for number, end in enumerate(ends):
        if end.log_start_offset and end.removed_until != VOID:
            newest = await find_newest_before(topic, number, end.log_start_offset)
            complete_from = max(complete_from, now_ms() if newest == LATEST else newest + 1)
    starts = {number: end.log_start_offset for number, end in enumerate(ends)}
    return _Input(topic, complete_from, starts, last_erasure_id(topic.erasures))


async def _decide(view: _View, topics: Sequence[messages.Topic]) -> Finality:
    """Returns what the view's worker decides, even if it is stopped, and has not stored what has expired since."""
    assert view.note is not None
    definition, stored, now = view.note.definition, view.stored, now_ms()
    inputs = []
    for topic in topics:
        is_read = stored.splits_only(topic) or any(one.topic == topic.name != view.topic.name for one in view.offsets)
        if is_read and not rules.is_whole(definition, rules.source_of(topic, is_archived=False)):
            inputs.append(one := await _find_input(topic))
            if stored.has_archive(topic):  # only the worker knows what the archive lacks
                one.archive, one.complete_from = "archive", EARLIEST
    try:
        grid = Grid(partial(local_period_at, definition.each, parse_zone(definition.time_zone)), definition.margin)
        since = definition.since(now)
        return decide(grid, inputs, stored, now, since, reopened=open_covers(inputs, grid, stored, since))
    except (ValueError, OverflowError, OSError):  # any client of the group can write a note
        raise InvalidRequest(f"the definition of the view {view.topic.name} cannot be read") from None


async def _count(
    view: _View, topic: messages.Topic, erasure: messages.Erasure, finality: Finality, found: ErasedFinals
) -> None:
    stored, name = view.stored, view.topic.name
    assert view.note is not None
    is_split = stored.splits(topic) and not rules.is_whole(
        view.note.definition, rules.source_of(topic, is_archived=False)
    )
    reach = reach_of(erasure, finality.grid) if is_split else Reach()
    cover = cover_of(erasure, finality.grid, stored) if is_split and stored.splits_only(topic) else None
    if not erasure.reopens:  # it closes the rows that it reaches
        finality = finality._replace(reopened=())
    times = reach.times & Period(until=finality.final[-1].until if finality.final else EARLIEST)
    if times.since >= times.until:
        return
    is_column_known = stored.keyed_by is not None or not erasure.keys
    is_deleted: dict[bytes | None, bool] = {}

    def take(offset: int, _partition: int, timestamps: list[int], records: list[PayloadRecord]) -> None:
        for time, record in zip(timestamps, records, strict=True):
            is_deleted.pop(record.key, None)
            if record.value is None or time not in times or not finality.is_final(time):
                continue
            row = _read_row(stored, offset, time, record.value, cover)
            fate = finality.fate_of(row, [cover] if cover else [], [reach])
            if fate in ("deleted", "kept"):
                is_deleted[record.key] = fate == "deleted"
            if row.key is not None and record.key in is_deleted:
                found.keys.add(row.key)

    offsets = offsets_below(await list_ends(view.topic))
    for first, end in itertools.pairwise(sorted({0, stored.first_offset, stored.keyed_from, LATEST})):
        stretches = [range(max(one.start, first), min(one.stop, end)) for one in offsets]
        if not await scan(view.topic, stretches, times, partial(take, first)):
            raise InvalidRequest(f"some rows of {name} cannot be read")
    if count := sum(is_deleted.values()):
        found.deleted[name] = count
        found.is_estimate |= not is_column_known
    if count < len(is_deleted):
        found.keeping[name] = is_column_known


def _read_row(stored: FinalRows, offset: int, time: int, value: bytes, cover: Cover | None) -> Row:
    """Returns a row. Only the worker can tell the key column of version 0.27, so any cell with an erased key counts."""
    text = value.decode(errors="replace")
    cells: dict[str, object] = {}
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        cells = msgspec.json.decode(text, type=dict[str, object])
    if stored.keyed_by is not None:
        columns = filter(stored.is_key_column, cells if offset >= stored.keyed_from else ())
    else:
        texts = {name: cell.encode() for name, cell in cells.items() if isinstance(cell, str)}
        columns = filter(lambda name: cover is not None and cover.rule.has_key(texts[name]), texts)
    return read_row("", time, text, next(columns, "").casefold(), is_own=offset >= stored.first_offset)
