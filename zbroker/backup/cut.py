"""Takes a cut: the groups' offsets and the partitions' ends at a moment when no transaction is being committed.

A backup copies partitions at different times, so it could have a transaction's records in one partition and lack them
in another, or lack its offsets. At a cut, each transaction is either committed, with all its records before the ends
and its offsets in the groups, or is open, or is aborted. `copy_to` extends each partition's saved files exactly to its
end, and lists the records of the open transactions, which a restore leaves out.

1. The transaction coordinators pause commits, and the markers of earlier commits are awaited. Sends go on.
2. The groups' offsets, the stream apps' commits and the partitions' ends are read, in this order.
3. The coordinators resume.

A pause ends by itself after a second unless it is renewed, and a new coordinator does not know of it. So the cut is
valid only if each coordinator has the same leader epoch and the same count of commits in step 3 as in step 1.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple, TypeVar

from zbroker.backup.manifest import SavedPartition
from zbroker.backup.parallel import run_parallel
from zbroker.backup.partition_copier import PartitionCopier, PartitionEnd, now_ms
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.group_operations import list_groups
from zbroker.client.admin.operations import Kind, expect_reply
from zbroker.client.admin.requests import AdminRequest, target_of
from zbroker.client.records import TopicPartition
from zbroker.errors import TopicChanged, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.topics import TopicIdPartition

RENEW_S = 0.2
"""Seconds after which a pause is renewed. It lasts one second."""
MARKERS_WAIT_S = 1.0
"""Seconds for which commits are paused while the markers of earlier commits are under way."""
MARKERS_POLL_S = 0.005
REQUESTS_TOGETHER = 200
"""Requests that are sent between two chances to renew the pause."""

Key = TypeVar("Key")


class CutSpoiled(Exception):
    """The cut cannot be used, but another attempt may succeed. The message gives the cause."""


class Cut(NamedTuple):
    """The cluster at one moment.

    Attributes:
        time: in ms since the epoch.
        omitted: the records of the open transactions, which `copy_to` finds.
    """

    time: int
    topics: list[messages.Topic]
    offsets: dict[str, list[messages.GroupOffset]]
    ends: dict[TopicIdPartition, PartitionEnd]
    omitted: dict[TopicIdPartition, list[tuple[int, int]]]


class GroupOffsets:
    """The offsets of all groups. Of the many loads of `produce --once`, only those that have changed are read again."""

    def __init__(self, client: BatchClient) -> None:
        self.by_group: dict[str, list[messages.GroupOffset]] = {}
        self._client = client
        self._versions: dict[int, str] = {}
        self._readers: list[str] = []

    def prepare(self) -> None:
        """Reads the offsets while commits go on, so that little is left for the pause."""
        if self.update(lambda: None) > REQUESTS_TOGETHER and any(self._versions.values()):
            self.update(lambda: None)  # further loads have changed meanwhile

    def update(self, renew: Callable[[], None]) -> int:
        """Brings the offsets up to date, and returns how many groups it has read. Calls `renew` after each step.

        A load that was deleted stays, as if it had been deleted after the backup.
        """
        lists = run_operation(self._client, partial(list_groups, self._versions))
        requests = {one.group: messages.FetchOffsets(group=one.group) for each in lists.values() for one in each.groups}
        replies = _ask(self._client, requests, messages.FetchOffsetsReply, renew)
        for name in self._readers:
            del self.by_group[name]
        self.by_group |= {name: reply.offsets for name, reply in replies.items()}
        self._readers = [name for name in replies if not name.startswith(LOAD_PREFIX)]
        self._versions = {number: reply.version for number, reply in lists.items()}
        return len(replies)


def take_cut(
    client: BatchClient,
    coordinators: messages.Topic,
    offsets: GroupOffsets,
    is_chosen: Callable[[messages.Topic], bool],
    copy_apps: Callable[[Callable[[], None]], None],
) -> Cut:
    """Returns a cut through the chosen topics, including topics that were created since the backup began.

    Args:
        coordinators: the topic `__transactions`.
        offsets: should be prepared.
        copy_apps: copies the stream apps' newest commits, and calls its argument after each step.

    Raises:
        CutSpoiled: a commit was under way, or a topic was deleted.
        ZBrokerError: a node has not answered within the client's timeout.
    """
    pause = _Pause(client, coordinators)
    before = pause.begin()
    # Readers come before what they read. A group has then read no result that a restore makes an app compute again,
    # and neither has read beyond an end.
    offsets.update(pause.renew)
    copy_apps(pause.renew)
    topics = list(filter(is_chosen, client.metadata().topics))
    ends = _read_ends(pause, topics)
    if pause.end() != before:
        raise CutSpoiled("a coordinator changed, or a node took more than a second to answer")
    return Cut(now_ms(), topics, offsets.by_group, ends, {})


def copy_to(
    cut: Cut, copies: dict[TopicIdPartition, SavedPartition], copier: PartitionCopier, abort: Callable[[], None]
) -> None:
    """Extends the copies to a cut. `abort` is that of `run_parallel`, and the errors are those of `take_cut`."""
    topics = {topic.topic_id: topic for topic in cut.topics}
    errors: list[Exception] = []  # an error that left a job would close the client

    def extend(place: TopicIdPartition) -> None:
        topic = topics[place[0]]
        try:
            omitted = [] if errors else copier.extend(topic, copies[place], cut.ends[place])
        except ZBrokerError as error:
            errors.append(error)
            return
        if omitted is None:
            errors.append(CutSpoiled(f"records of {topic.name}/{place[1]} were compacted or removed meanwhile"))
        else:
            cut.omitted[place] = omitted

    run_parallel([partial(extend, place) for place in cut.ends], abort)
    if errors:
        raise errors[0]


def _read_ends(pause: _Pause, topics: list[messages.Topic]) -> dict[TopicIdPartition, PartitionEnd]:
    """Returns the ends, with their open transactions. A transaction that ends between the two questions is aborted."""
    requests = {
        (topic.topic_id, part.partition): messages.ListOffsets(topic.name, topic.topic_id, part.partition)
        for topic in topics
        for part in topic.partitions
    }
    listed = pause.ask(requests, messages.ListOffsetsReply)
    unstable = {
        place: messages.DescribeProducers(requests[place].topic, *place, only_open=True)
        for place, reply in listed.items()
        if reply.high_watermark < reply.offset
    }
    open_from = {
        place: {producer.producer_id: producer.open_from for producer in reply.producers}
        for place, reply in pause.ask(unstable, messages.DescribeProducersReply).items()
    }
    return {
        place: PartitionEnd(reply.offset, reply.last_fetched_epoch, open_from.get(place, {}))
        for place, reply in listed.items()
    }


class _Pause:
    """A pause of all coordinators. Only progress renews it, so a node that does not answer holds up no commit."""

    def __init__(self, client: BatchClient, coordinators: messages.Topic) -> None:
        self._client = client
        self._leaders = [TopicPartition(coordinators.name, part.partition) for part in coordinators.partitions]
        self._renewed_at = 0.0

    def begin(self) -> list[tuple[int, int]]:
        """Pauses commits, waits for the markers that are under way, and returns the coordinators' counters."""
        replies = self._send()
        deadline = time.monotonic() + MARKERS_WAIT_S
        while any(reply.committing for reply in replies):
            if time.monotonic() > deadline:
                self.end()
                raise CutSpoiled("a commit has not reached all its partitions, as `zbroker transaction list` shows")
            time.sleep(MARKERS_POLL_S)
            replies = self._send()
        return _counters(replies)

    def renew(self) -> None:
        """Renews the pause if that is due."""
        if time.monotonic() - self._renewed_at >= RENEW_S:
            self._send()

    def end(self) -> list[tuple[int, int]]:
        """Lets commits go on, and returns the coordinators' counters."""
        return _counters(self._send(resume=True))

    def ask(self, requests: Mapping[Key, messages.Request], kind: type[Kind]) -> dict[Key, Kind]:
        """Returns the replies to any number of requests, and keeps up the pause meanwhile."""
        return _ask(self._client, requests, kind, self.renew)

    def _send(self, *, resume: bool = False) -> list[messages.PauseCommitsReply]:
        self._renewed_at = time.monotonic()
        requests = [AdminRequest(messages.PauseCommits(leader.partition, resume), leader) for leader in self._leaders]
        return [expect_reply(outcome, messages.PauseCommitsReply) for outcome in self._client.ask_all(requests)]


def _ask(
    client: BatchClient, requests: Mapping[Key, messages.Request], kind: type[Kind], renew: Callable[[], None]
) -> dict[Key, Kind]:
    """Returns the replies to any number of requests, and calls `renew` before each part of them."""
    routed = [AdminRequest(request, target_of(request)) for request in requests.values()]
    replies: list[Kind] = []
    for start in range(0, len(routed), REQUESTS_TOGETHER):
        renew()
        for outcome in client.ask_all(routed[start : start + REQUESTS_TOGETHER]):
            if isinstance(outcome, UnknownTopic | TopicChanged):
                raise CutSpoiled("a topic was deleted meanwhile")
            replies.append(expect_reply(outcome, kind))
    return dict(zip(requests, replies, strict=True))


def _counters(replies: list[messages.PauseCommitsReply]) -> list[tuple[int, int]]:
    return [(reply.leader_epoch, reply.commit_counter) for reply in replies]
