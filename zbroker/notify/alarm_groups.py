"""The consumer groups of `--group`, and where they start.

A single URL uses the named group. Of several URLs, each has a group of its own, so that its records can go to a copy
that reaches it. The named group then follows the slowest URL, and a URL without offsets starts there. If the named
group was reset while no copy ran, all URLs continue from there.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Sequence

from zbroker import Consumer, TopicPartition
from zbroker.client.records import GroupOffset, TopicDescription
from zbroker.errors import Forbidden, UnknownGroup, UnknownTopic, ZBrokerError
from zbroker.notify.context import Context
from zbroker.notify.sender import Sender

FOLLOW_EVERY_S = 1.0
PREFIX_MAX = 240
"""Leaves room for a URL's id in a group's name."""


class AlarmGroups:
    """What the readers of one copy share. The methods raise `ZBrokerError` if the cluster cannot serve them."""

    def __init__(self, context: Context, group: str, senders: Sequence[Sender]) -> None:
        self._context = context
        self._group = group
        self._senders = senders
        self._own_groups = {sender: f"{group[:PREFIX_MAX]}.{sender.destination.id}" for sender in senders}
        self._mutex = threading.Lock()
        self._uses_own_groups: bool | None = None
        self._at_start: dict[str, TopicDescription | None] = {}
        self._topics_read_before: set[str] = set()
        self._has_commits = False

    def group_of(self, sender: Sender) -> tuple[str, Sequence[Sender]]:
        """Returns the group for a sender's reader, and the senders that the reader serves."""
        with self._mutex:
            for topic in self._context.settings.topics:
                if topic not in self._at_start:
                    self._at_start[topic] = self._describe(topic)
            if self._uses_own_groups is None:
                self._topics_read_before = {topic for topic, _ in self._offsets(self._group)}
                self._uses_own_groups = len(self._senders) > 1 and self._prepare_own_groups()
        if self._uses_own_groups:
            return self._own_groups[sender], [sender]
        return self._group, self._senders if sender is self._senders[0] else ()

    def _prepare_own_groups(self) -> bool:
        """Returns whether the user may use a group for each URL."""
        try:
            self._pass_on_reset()
        except Forbidden:
            self._context.warn(
                "all URLs share one position, so the records of a failing URL stay with this copy while another URL "
                f"works: run `zbroker user allow NAME --group '{self._group}.*'`, and restart this command"
            )
            return False
        return True

    def _pass_on_reset(self) -> None:
        """Gives the URLs' groups those offsets of the named group that are newer, and not the slowest URL's."""
        groups = [self._commits(group) for group in self._own_groups.values()]
        moved = {}
        for place, named in self._commits(self._group).items():
            if not all(place in commits for commits in groups):
                continue
            is_newer = all((named.time or 0) > (commits[place].time or 0) for commits in groups)
            if is_newer and named.offset != min(commits[place].offset or 0 for commits in groups):
                moved[place] = named.offset or 0
        if not moved:
            return
        for group in self._own_groups.values():
            try:
                self._context.admin.reset_group(group, moved, topics=list(moved))
            except ZBrokerError as error:
                self._context.warn(f"group {group} keeps its offsets, although {self._group} has moved: {error}")

    def seek_starts(self, consumer: Consumer, partitions: Iterable[TopicPartition]) -> None:
        """Moves partitions without a committed offset past the records from before this copy's start."""
        committed = consumer.committed()
        new = [place for place in partitions if place not in committed]
        if not new:
            return
        inherited = self._offsets(self._group)
        topics = {topic: self._describe(topic) for topic in {place.topic for place in new}}
        for topic, number in new:
            before = self._at_start[topic]
            present = topics[topic]
            if present is None or number >= len(present.partitions):
                continue
            start = inherited.get((topic, number))
            if start is None:
                if topic in self._topics_read_before:
                    continue  # the partition was added since
                if before is None or before.id != present.id or number >= len(before.partitions):
                    continue  # it was created while this copy ran, so all its records are new
                start = before.partitions[number].high_watermark
            if start is None:
                consumer.seek(topic, number, "latest")
            elif start > (present.partitions[number].start_offset or 0):
                consumer.seek(topic, number, start)

    def on_committed(self) -> None:
        """Notes that a reader has committed offsets."""
        self._has_commits = True

    def run(self) -> None:
        """Keeps the named group at the slowest URL until the command stops."""
        while not self._context.stopping.is_set():
            self._context.stopping.wait(FOLLOW_EVERY_S)
            if self._uses_own_groups and self._has_commits:
                self._has_commits = False
                try:
                    self._follow_slowest()
                except ZBrokerError:  # as while copies of an older version are members, and commit there themselves
                    self._has_commits = True

    def _follow_slowest(self) -> None:
        groups = [self._offsets(group) for group in self._own_groups.values()]
        places = [place for place in groups[0] if all(place in offsets for offsets in groups)]
        slowest = {place: min(offsets[place] for offsets in groups) for place in places}
        if slowest:
            self._context.admin.reset_group(self._group, slowest, topics=places)

    def _offsets(self, group: str) -> dict[tuple[str, int], int]:
        return {place: commit.offset or 0 for place, commit in self._commits(group).items()}

    def _commits(self, group: str) -> dict[tuple[str, int], GroupOffset]:
        with contextlib.suppress(UnknownGroup):
            offsets = self._context.admin.describe_group(group).offsets
            return {(each.topic, each.partition): each for each in offsets if each.offset is not None}
        return {}

    def _describe(self, topic: str) -> TopicDescription | None:
        with contextlib.suppress(UnknownTopic):
            return self._context.admin.describe_topic(topic)
        return None
