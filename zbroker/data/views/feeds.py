"""Holds the feeds of one process, one for each topic, and wakes the process when any of their topics gets a record.

Queries that read the same topic share its feed, and so its copy. To notice new records without polling, a long fetch
waits at the end of each partition. Its answer arrives in the client's thread, which only marks the feed as due and sets
`bell`. The owner's thread then calls `read`. A changed setting or a deletion of old records ends no fetch, so each feed
is also read every `LOOK_S`.

`tidy` regularly frees the records that no query needs any more.
"""

from __future__ import annotations

import contextlib
import copy
import math
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial

import duckdb
import msgspec

from zbroker.client.admin import operations
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.network.network_client import Body, ReplyOrError
from zbroker.client.partition_reader import NamedPartition
from zbroker.data.archive.folders import archived_topics, is_rewritten
from zbroker.data.archive.later_erasures import with_current_erasures
from zbroker.data.archive.store import ArchiveError
from zbroker.data.columns.parts import is_damage
from zbroker.data.queries.session import open_archive
from zbroker.data.views.cache import Cache
from zbroker.data.views.feed import Feed
from zbroker.data.views.readers import Reader
from zbroker.errors import UnknownTopic, ZBrokerError
from zbroker.protocol import messages

LOOK_S = 5.0
"""How often the topics' settings and the starts of their logs are looked up while no record arrives."""
CHECKPOINT_S = 60.0
"""How often old records are removed, and the cache decides whether to write its file."""
LOADING_CHECKPOINT_S = 5.0
"""While a backlog is copied, new rows would otherwise fill the memory."""
DAMAGES_MAX = 10
"""How often in a row a query is run again because it has met a damaged or rewritten file.

A damaged file of converted records is built again from the topic, and an archive's file that has changed is listed
again. So one more run usually succeeds. Beyond this limit the disk is probably failing, and the error is reported.
"""


class Feeds:
    """The feeds of one process. A feed exists for as long as it has a reader.

    Attributes:
        bell: is set when a feed has news, and by whoever wants a wait to end.
    """

    def __init__(self, cache: Cache, client: StreamsClient, warn: Callable[[str], None]) -> None:
        self.cache = cache
        self.client = client
        self.bell = threading.Event()
        self._warn = warn
        self._feeds: dict[tuple[str, str], Feed] = {}
        self._read_at: dict[Feed, float] = {}
        """When each feed was last read. A feed that may have news has no entry, and so is due at once."""
        self._described_at: dict[Feed, float] = {}
        self._watched: set[tuple[Feed, int]] = set()
        """The feeds and partitions for which a fetch is waiting."""
        self._checkpoint_at = time.monotonic()
        self._is_cleaned = False

    def open(self, topic: messages.Topic, archive: str) -> tuple[Feed, Reader]:
        """Returns a topic's feed with a new reader. An archive that lacks the topic does not count."""
        is_archived = archive and topic.settings["cleanup"] != "compact"
        if not is_archived or topic.name not in archived_topics(open_archive(archive)):
            archive = ""
        if (topic.name, archive) not in self._feeds:
            self._feeds[topic.name, archive] = Feed(self.cache, self.client, topic, archive, self._warn)
        feed = self._feeds[topic.name, archive]
        self._read_at.pop(feed, None)
        return feed, feed.add_reader()

    def close(self, feed: Feed, reader: Reader) -> None:
        """Ends a reader's use of a feed."""
        if feed.remove_reader(reader):
            del self._feeds[feed.topic.name, feed.archive]
            self._read_at.pop(feed, None)
            self._described_at.pop(feed, None)

    def due_at(self, feeds: Iterable[Feed]) -> float:
        """Returns when any of some feeds should be read next."""
        times = (-math.inf if feed.is_due else self._read_at.get(feed, -math.inf) + LOOK_S for feed in feeds)
        return min(times, default=math.inf)

    def expect_news(self, topic: str) -> None:
        """Has a topic read at the next chance."""
        for feed in self._feeds.values():
            if feed.topic.name == topic:
                self._read_at.pop(feed, None)

    def read(self, feed: Feed) -> None:
        """Finds out where a feed's log starts and ends now, if the feed is due. It copies no records; `fill` does that.

        The attempt is repeated while the node that describes the topic lacks an erasure that a leader already has.
        After the process's first read, and after each new erasure, the deleted records are also removed from the files
        in the state folder. Finally, a fetch waits at the end of each partition, and makes the feed due at the next
        record.
        """
        if time.monotonic() < self.due_at([feed]):
            return
        erasure = feed.erasure
        with_current_erasures(self.client, partial(self._read, feed))
        if not self._is_cleaned or feed.erasure != erasure:  # no earlier, since it would wait for an absent cluster
            self._is_cleaned = True
            self.cache.columns.clean(self.client)
            self.cache.limit_spilling()
        if feed.is_read:
            self._watch(feed)

    def _read(self, feed: Feed) -> None:
        """Makes one attempt of `read`. It first looks the topic up again if its description is `LOOK_S` old.

        After an error, the feed is due at once, and the next attempt looks the topic up again.
        """
        now = time.monotonic()
        try:
            if now >= self._described_at.get(feed, -math.inf) + LOOK_S:
                feed.topic = self._describe(feed.topic.name)
                self._described_at[feed] = now
            starts = feed.starts
            self._read_at[feed] = now  # first, so that news during the read is not lost
            feed.read()
            # Old records have gone. Whether a view's rows may change with them depends on the settings that deleted
            # them, and these may be newer than the description.
            if feed.starts != starts:
                feed.topic = msgspec.structs.replace(feed.topic, settings=self._describe(feed.topic.name).settings)
        except BaseException:
            self._read_at.pop(feed, None)
            self._described_at.pop(feed, None)
            raise

    def fill(self, feed: Feed, reader: Reader) -> None:
        """Copies the records that a reader lacks, for a short while."""
        try:
            feed.fill(reader)
        except BaseException:
            self._described_at.pop(feed, None)
            raise

    def is_damage(self, error: BaseException) -> bool:
        """Returns whether a query has met a damaged or rewritten file, and is worth another run after the next `read`.

        After any error of an archive, it also has the feeds list their archives' files again.
        """
        if isinstance(error, ArchiveError):
            for feed in self._feeds.values():
                feed.doubt_archive()
        return is_damage(error) or is_rewritten(error)

    def tidy_soon(self) -> None:
        """Makes the next `tidy` work, however recent the last one is."""
        self._checkpoint_at = -math.inf

    def tidy(self) -> None:
        """Keeps the cache's size in step with the records that are needed. Raises `CacheFailed`."""
        is_loading = any(feed.is_loading for feed in self._feeds.values())
        pause = LOADING_CHECKPOINT_S if is_loading else CHECKPOINT_S
        if time.monotonic() < self._checkpoint_at + pause and not self.cache.needs_new_file:
            return
        try:
            for feed in self._feeds.values():
                feed.trim()
            self.cache.checkpoint()
        except duckdb.InterruptException:
            raise KeyboardInterrupt from None
        except duckdb.Error as error:
            raise self.cache.failure(error) from None
        self._checkpoint_at = time.monotonic()

    def _describe(self, name: str) -> messages.Topic:
        try:
            return run_operation(self.client, partial(operations.find_topic, name))[1]
        except UnknownTopic:
            raise UnknownTopic(
                f"the topic {name} was deleted or lost; restore it, create it again, or change the SQL", topic=name
            ) from None

    def _watch(self, feed: Feed) -> None:
        """Has a fetch wait at the end of each partition."""
        topic = feed.topic
        wait = int(1000 * min(LOOK_S, self.client.timeout / 2))
        for number, offset in feed.positions.items():
            if (feed, number) not in self._watched:
                self._watched.add((feed, number))
                self._submit(feed, NamedPartition.of(topic, number).probe(offset, wait))

    def _submit(self, feed: Feed, fetch: messages.Fetch) -> None:
        self.client.submit(copy.copy(fetch), None, partial(self._on_answer, feed, fetch, time.monotonic()))

    def _on_answer(self, feed: Feed, fetch: messages.Fetch, sent_at: float, reply: ReplyOrError, _body: Body) -> None:
        """Repeats a fetch that has timed out empty, and else makes the feed due. Runs in the client's thread."""
        is_empty = isinstance(reply, messages.FetchReply) and reply.next_offset <= fetch.offset
        has_waited = 1000 * (time.monotonic() - sent_at) > fetch.max_wait / 2
        if is_empty and has_waited and feed in self._read_at and feed.topic.topic_id == fetch.topic_id:
            with contextlib.suppress(ZBrokerError):  # the client is being closed
                self._submit(feed, fetch)
                return
        self._watched.discard((feed, fetch.partition))
        self._read_at.pop(feed, None)
        self.bell.set()
