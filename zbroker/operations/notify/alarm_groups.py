"""Manages the consumer groups with which `zbroker notify --topic --group NAME` remembers which records it has sent.

Several processes of the command, its *copies*, may run at once, each with its own URLs to send to. With one group for
all, a URL that fails would hold up the others, and its records could not go to another copy that reaches it. So there
are three kinds of groups:

- `NAME.ID`, one for each URL. Its members read the records, and commit what that URL has taken.
- `NAME`, the *named* group, which is the one that the user sees and resets. It follows the slowest URL, and a URL
  without offsets starts there. The copies are its members, so it can be reset only while no copy runs.
- `NAME.followed`, with the offsets that the copies last gave the named group. If the two differ at a start, somebody
  has reset the named group, and the URLs' groups are moved accordingly.

If the user has no right to these further groups, all URLs share the named group.
"""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Sequence
from math import inf
from time import monotonic

from zbroker.base.text import quote_word
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.part_names import NOTIFY
from zbroker.errors import Forbidden, GroupNotEmpty, ZBrokerError
from zbroker.operations.notify.alarm_starts import AlarmStarts, Offsets, committed_offsets
from zbroker.operations.notify.alarm_topics import AlarmTopics
from zbroker.operations.notify.context import TICK_S, Context
from zbroker.operations.notify.readers import RETRY_S
from zbroker.operations.notify.sender import Sender
from zbroker.operations.notify.tracker import UNWATCHED_S
from zbroker.shared.topics import NOTIFY_FOLLOWED_SUFFIX

FOLLOW_EVERY_S = 5.0
"""How often the commits of other copies are looked for."""
RENEW_EVERY_S = 3600.0
"""How often unchanged offsets are committed, so that a group without members stays at the limit of groups."""
PREFIX_MAX = 240
"""Leaves room for a URL's id in a group's name."""


class AlarmGroups:
    """What the readers of one copy share. The methods raise `ZBrokerError` if the cluster cannot serve them."""

    def __init__(self, context: Context, group: str, senders: Sequence[Sender]) -> None:
        prefix = group[:PREFIX_MAX]
        self.starts = AlarmStarts(context, group)
        self.topics = AlarmTopics(context, group)
        self._context = context
        self._group = group
        self._senders = senders
        self._own_groups = {sender: f"{prefix}.{sender.destination.id}" for sender in senders}
        self._url_group = re.compile(re.escape(prefix) + r"\.[0-9a-f]{12}")
        self._followed_group = prefix + NOTIFY_FOLLOWED_SUFFIX
        self._mutex = threading.Lock()
        self._uses_own_groups: bool | None = None
        self._in_use_at: dict[str, float] = {}
        """When each URL's group last had members."""
        self._follow_at = -inf
        self._renew_at = -inf

    def group_of(self, sender: Sender) -> tuple[str, Sequence[Sender]]:
        """Returns the group for a sender's reader, and the senders that the reader serves."""
        with self._mutex:
            if self._uses_own_groups is None:
                self._uses_own_groups = self._prepare_own_groups()
        if self._uses_own_groups:
            return self._own_groups[sender], [sender]
        return self._group, self._senders if sender is self._senders[0] else ()

    def _prepare_own_groups(self) -> bool:
        """Returns whether the user may use a group for each URL."""
        try:
            followed = self._offsets(self._followed_group)
        except Forbidden:
            if len(self._senders) > 1:
                self._context.warn(
                    "all URLs share one position, so the records of a failing URL stay with this copy while another "
                    f"URL works: run `zbroker user allow NAME --group {quote_word(self._group + '.*')}`, and "
                    "restart this command"
                )
            return False
        self._pass_on_reset(followed)
        return True

    def _pass_on_reset(self, followed: Offsets) -> None:
        """Moves the groups of all URLs, also of other copies' URLs, if the named group was reset."""
        admin = self._context.admin
        named = self._offsets(self._group)
        if named == followed:
            return
        members = {group.name: group.members for group in admin.groups()}
        if members.get(self._group):
            return  # the first copy has done it
        for place, offset in list(named.items()):
            if offset < followed.get(place, 0) <= self._log_start(*place):
                del named[place]  # no reset: the slowest URL lacks deleted records, and `reset_group` clamps offsets
        for group in filter(self._url_group.fullmatch, members):
            if moved := moved_by_reset(self._offsets(group), named, followed):
                try:
                    admin.reset_group(group, moved, topics=list(moved))
                except GroupNotEmpty as error:
                    self._context.warn(f"group {group} keeps its offsets, although {self._group} has moved: {error}")

    def _log_start(self, topic: str, partition: int) -> int:
        return self._context.admin.offsets(topic, "earliest", [partition])[partition]

    def on_committed(self) -> None:
        """Notes that a reader has committed offsets."""
        self._follow_at = min(self._follow_at, monotonic() + TICK_S)

    def run(self) -> None:
        """Keeps the named group at the slowest URL until the command stops."""
        while not self._context.stopping.wait(TICK_S):
            topics = self.topics.allowed
            if self._uses_own_groups and topics:
                with contextlib.suppress(ZBrokerError):  # the readers report what the cluster refuses
                    self._follow(topics)
                self._context.stopping.wait(RETRY_S)

    def _follow(self, topics: tuple[str, ...]) -> None:
        settings = self._context.settings

        def on_assigned(_partitions: object) -> None:
            member.pause()
            self._follow_at = -inf
            self._renew_at = -inf

        member = Consumer(
            settings.servers,
            *topics,
            group=self._group,
            start="earliest",  # any other start is committed at once, and the URLs would inherit it
            auto_commit=False,
            request_timeout=settings.timeout,
            client_id=NOTIFY,
            on_assigned=on_assigned,
        )
        with member:
            while not self._context.stopping.is_set() and self.topics.allowed == topics:
                member.poll(TICK_S)
                if monotonic() >= self._follow_at or self._context.stopping.is_set():
                    self._follow_at = monotonic() + FOLLOW_EVERY_S
                    self._commit_slowest(member)

    def _commit_slowest(self, member: Consumer) -> None:
        groups = {group: self._offsets(group) for group in self._groups_in_use()}
        slowest: Offsets = {
            place: min(offsets[place] for offsets in groups.values() if place in offsets)
            for place in member.assignment()
            if all(place in groups[group] for group in self._own_groups.values())
        }
        if not slowest or (monotonic() < self._renew_at and slowest.items() <= member.committed().items()):
            return
        # In this order, a crash in between looks like a reset backwards, which skips no record.
        self._context.admin.reset_group(self._followed_group, slowest, topics=list(slowest))
        member.commit(slowest)
        self._renew_at = monotonic() + RENEW_EVERY_S

    def _groups_in_use(self) -> list[str]:
        """Returns the URLs' groups. A stopped copy counts for a while, since its URL may be being corrected."""
        now = monotonic()
        for group in self._context.admin.groups():
            if group.members and self._url_group.fullmatch(group.name):
                self._in_use_at[group.name] = now
        self._in_use_at |= dict.fromkeys(self._own_groups.values(), now)
        return [group for group, at in self._in_use_at.items() if now - at < UNWATCHED_S]

    def _offsets(self, group: str) -> Offsets:
        return committed_offsets(self._context.admin, group)


def moved_by_reset(own: Offsets, named: Offsets, followed: Offsets) -> Offsets:
    """Returns the new offsets of a URL's group. Records are skipped only if the named group was moved forward."""
    moved = {}
    for place, offset in named.items():
        if offset == followed.get(place) or offset == own.get(place, offset):
            continue
        if offset < own[place] or offset > followed.get(place, inf):
            moved[place] = offset
    return moved
