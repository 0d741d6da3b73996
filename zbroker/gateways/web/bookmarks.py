"""How far a reader has come, as the text of an event's id and of a page's `next`. Pure.

The text has all that is needed to go on, so any `zbroker web` of the cluster can, also after a restart. Browsers and
scripts keep it across upgrades: every text that a release has written has to stay readable.

    text = [ "t" period's start "t" period's end ] bookmark
    bookmark = "p" (records sent | "end") [ "o" opened at ] { "_" hash of name, hash of topic id, { "." progress } }
    progress = [ position ] [ "s" snapshot's end ] [ "u" end ]
    position = offset [ "k" fingerprint [ "m" offsets since ] ] [ "l" epoch ] [ "r" excused below ]

Each topic has one `progress` for each of its partitions, in order. The fingerprint and the epoch show whether the log
still has the record that was read last. "Offsets since" counts the offsets that were passed behind that record. Below
"excused below", compaction may remove tombstones that the reader has not read, since what they delete was gone when it
began. A *snapshot* is the last value of each key, with which a reader may begin.
"""

from __future__ import annotations

import hashlib
import re

import msgspec

from zbroker.client.lineage import Lineage
from zbroker.client.periods import ALWAYS, Period
from zbroker.errors import InvalidRequest
from zbroker.gateways.reading.positions import NONE, Gap, Position
from zbroker.protocol.messages import Topic

EPOCH_MAX = 2**31 - 1

_HEAD = re.compile(r"(?:t(-?[0-9]{1,19})t([0-9]{1,19}))?p([0-9]{1,18}|end)(?:o([0-9]{1,15}))?", re.ASCII)
_TAGS = re.compile(r"([0-9a-f]{10})([0-9a-f]{8})")
_PROGRESS = re.compile(
    r"(?:([0-9]{1,18})(?:k([0-9a-f]{1,19})(?:m([0-9]{1,18}))?)?(?:l([0-9]{1,10}))?(?:r([0-9]{1,18}))?)?"
    r"(?:s([0-9]{1,18}))?(?:u([0-9]{1,18}))?",
    re.ASCII,
)


class Progress(msgspec.Struct, eq=False):
    """A reader's place in one partition.

    Attributes:
        position: None until the partition's leader has said where the reader begins.
        snapshot_end: below this offset, only each key's newest record is wanted.
        end: the offset at which the reader stops.
    """

    position: Position | None = None
    snapshot_end: int = NONE
    end: int = NONE

    def format(self) -> bytes:
        """Returns its part of a bookmark."""
        if self.position is None:
            return self.format_ends()
        return self.position.format() + self.format_ends()

    def format_ends(self) -> bytes:
        """Returns what follows the position."""
        text = b""
        if self.snapshot_end != NONE:
            text += b"s%d" % self.snapshot_end
        if self.end != NONE:
            text += b"u%d" % self.end
        return text


class _TopicProgress(msgspec.Struct):
    id_tag: str
    partitions: list[Progress]


class Bookmark:
    """A reader's progress in all its partitions.

    Attributes:
        period: the times that the first request asked for. `-1h` would mean another time in each request.
        passed_from: the end of the bookmark's former period, if the reader now goes on without an end. It has skipped
            the records from that time on, so its positions have to go back to the first of them.
        opened_at: the time that `latest` means, in ms since the epoch, while a stream waits for a partition's leader.
        sent: how many records a stream with a limit has sent.
        is_finished: whether a stream has reached its end or its limit.
        has_begun: whether the reader has chosen its topics. Any further topic is new, and is read from its start.
    """

    def __init__(self) -> None:
        self.period = ALWAYS
        self.passed_from: int | None = None
        self.opened_at: int | None = None
        self.sent = 0
        self.is_finished = False
        self.has_begun = False
        self._topics: dict[str, _TopicProgress] = {}

    @classmethod
    def parse(cls, text: str, what: str) -> Bookmark:
        """Reads what `format` has written. Raises `InvalidRequest`, whose sentence begins with `what`."""
        bookmark = cls()
        bookmark.has_begun = True
        head, *topics = text.split("_")
        try:
            since, until, sent, opened_at = _groups(_HEAD, head)
            for topic in topics:
                tags, *partitions = topic.split(".")
                name_tag, id_tag = _groups(_TAGS, tags)
                bookmark._topics[name_tag] = _TopicProgress(id_tag, list(map(_parse_progress, partitions)))
        except ValueError:
            raise InvalidRequest(f"{what}: found {text[:40]!r}, expected an event's id or a page's `next`") from None
        if opened_at:
            bookmark.opened_at = int(opened_at)
            bookmark.has_begun = bool(topics)
        if since:
            bookmark.period = Period(int(since), int(until))
        if sent == "end":
            bookmark.is_finished = True
        else:
            bookmark.sent = int(sent)
        return bookmark

    def format(self) -> bytes:
        """Returns the text, which needs no escapes in a URL or a header."""
        return self.format_head() + self.format_around(None)[0]

    def format_head(self) -> bytes:
        """Returns the text before the topics."""
        head = b"pend" if self.is_finished else b"p%d" % self.sent
        if self.opened_at is not None:
            head += b"o%d" % self.opened_at
        if self.period == ALWAYS:
            return head
        return b"t%dt%d%b" % (self.period.since, self.period.until, head)

    def format_around(self, moving: Progress | None) -> tuple[bytes, bytes]:
        """Returns the text between the head and one partition's position, and the text behind that position."""
        before: list[bytes] = []
        behind: list[bytes] = []
        parts = before
        for name_tag, topic in self._topics.items():
            parts.append(f"_{name_tag}{topic.id_tag}".encode())
            for progress in topic.partitions:
                parts.append(b".")
                if progress is moving:
                    parts = behind
                    parts.append(progress.format_ends())
                else:
                    parts.append(progress.format())
        return b"".join(before), b"".join(behind)

    def has(self, name: str) -> bool:
        """Returns whether the reader has progress in a topic of this name."""
        return _name_tag(name) in self._topics

    def partitions_of(self, topic: Topic) -> list[Progress]:
        """Returns the progress in each partition of a topic, after `attach`."""
        return self._topics[_name_tag(topic.name)].partitions

    def attach(self, topic: Topic) -> list[Gap]:
        """Makes the progress under a topic's name fit the topic as it is now. Returns what that has skipped."""
        id_tag = _id_tag(topic.topic_id)
        known = self._topics.setdefault(_name_tag(topic.name), _TopicProgress(id_tag, []))
        gaps = []
        if known.id_tag != id_tag:
            gaps = _carry_over(known, topic)
            known.id_tag = id_tag
        first = Position(0) if self.has_begun else None
        known.partitions += [Progress(first) for _ in topic.partitions[len(known.partitions) :]]
        return gaps

    def forget_others(self, names: list[str], partitions_max: int) -> None:
        """Drops the oldest topics that are not named, until the bookmark is small enough.

        A topic that is missing keeps its positions for as long as there is room, because a restore may bring it back.
        """
        kept = set(map(_name_tag, names))
        count = sum(len(topic.partitions) for topic in self._topics.values())
        for name_tag in [tag for tag in self._topics if tag not in kept]:
            if count > partitions_max:
                count -= len(self._topics.pop(name_tag).partitions)


def is_bookmark(text: str) -> bool:
    """Returns whether a value of `from` is meant as a bookmark."""
    return _HEAD.match(text) is not None


def _carry_over(known: _TopicProgress, topic: Topic) -> list[Gap]:
    """Keeps the positions if the topic was restored from the one that was read, and otherwise drops them."""
    ancestors = {_id_tag(topic_id): topic_id for topic_id in Lineage(topic, 0).shared_ends}
    if known.id_tag not in ancestors:
        known.partitions = []
        cause = "restored from a backup of an earlier topic" if topic.restored_from else "deleted and created again"
        detail = f"topic {topic.name!r} was {cause}; the new topic is read from its start"
        return [Gap(topic.name, None, "topic_changed", detail)]
    gaps = []
    for number, progress in enumerate(known.partitions):
        shared_end = Lineage(topic, number).shared_ends[ancestors[known.id_tag]]
        progress.snapshot_end = min(progress.snapshot_end, shared_end)
        progress.end = min(progress.end, shared_end)
        if progress.position is not None and progress.position.offset > shared_end:
            progress.position = Position(shared_end, excused_below=progress.position.excused_below)
            detail = f"the topic was restored from a backup that ends at offset {shared_end}; reading goes on there"
            gaps.append(Gap(topic.name, number, "diverged", detail))
        elif progress.position is not None:  # a restore gives the records other epochs
            progress.position = msgspec.structs.replace(progress.position, epoch=NONE)
    return gaps


def _parse_progress(text: str) -> Progress:
    offset, fingerprint, since, epoch_text, excused, snapshot_end, end = _groups(_PROGRESS, text)
    epoch = int(epoch_text or NONE)
    if epoch > EPOCH_MAX:
        raise ValueError(text)
    progress = Progress(None, int(snapshot_end or NONE), int(end or NONE))
    if fingerprint:
        progress.position = Position(int(offset), int(fingerprint, 16), int(since or 0), epoch, int(excused or 0))
        if progress.position.record_offset < 0:
            raise ValueError(text)
    elif offset:
        progress.position = Position(int(offset), epoch=epoch, excused_below=int(excused or 0))
    return progress


def _groups(pattern: re.Pattern[str], text: str) -> tuple[str, ...]:
    found = pattern.fullmatch(text)
    if found is None:
        raise ValueError(text)
    return found.groups("")


def _name_tag(name: str) -> str:
    return hashlib.blake2b(name.encode(), digest_size=5).hexdigest()


def _id_tag(topic_id: str) -> str:
    return hashlib.blake2b(topic_id.encode(), digest_size=4).hexdigest()
