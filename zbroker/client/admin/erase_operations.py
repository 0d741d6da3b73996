"""Erases a topic's records of some keys or of a period, as operations of the admin client (see `operations`).

An erasure is an entry in the topic's metadata, which covers the selected records below each partition's present end
offset. The records may have copies elsewhere, so `erase` takes these steps:

- It finds the topics for errors in which apps, bridges or the MQTT server have *set aside* some of the records.
- It takes the partitions' end offsets.
- With `once`, it fences any running load of that name, and refuses if that load has stored rows. `once` names both the
  erasure and the load (`zbroker produce --once`) that will write the corrected rows. So repeating the two commands
  neither erases the correction nor loads it twice.
- In a compacted topic, it writes tombstones for the keys, so that readers that keep a table delete them too.
- It erases the records that were set aside, unless that would hit other topics' records too, or is refused.
- It commits the erasure, waits until the running replicas know it, and cleans this account's cache for queries.

The erasure's commit is the last change in the cluster. So whoever finds its name in the topic can skip all earlier
steps, and a process that is killed before the commit only has to begin again.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from zbroker.base.units import parse_size
from zbroker.client.admin.operations import ask, exchange, find_topic, metadata, new_request_id, send_all
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator, TransactionCoordinator
from zbroker.client.admin.selected_records import Ends, Selection, list_ends, offsets_below, tally
from zbroker.client.lineage import NO_END, ancestors_of, shared_ends
from zbroker.client.loads import group_of, loaded_rows
from zbroker.client.logger import log
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.partition_writer import PartitionWriter
from zbroker.client.periods import ALWAYS
from zbroker.errors import InvalidRequest, NotReady, TopicChanged, UnknownTopic, UnsupportedVersion, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import HEADER_SIZE, encode_batch
from zbroker.protocol.erasures import KEYS_MAX, once_digest
from zbroker.protocol.features import MANY_ERASURES_LEVEL, REOPEN_LEVEL
from zbroker.protocol.loaded_history import ERASING
from zbroker.shared.column_files import remove_own_erased
from zbroker.shared.refused_topics import refused_topic
from zbroker.shared.topics import is_error_topic

LATE_TRIES = 15
"""How often an erasure is sent while running nodes lack it. The controller waits two seconds each time."""
ANNOUNCING_S = 0.25
"""The time that gateways get to hear of an erasure. They serve their cached records until then.

It is no guarantee. Nodes do not know who has a cache, so only a request for each use of a cache could give one.
"""
KEYS_MAX_BEFORE_UPGRADE = 3600
"""So many digests fit into `HEAD_MAX`. A node of 0.28 does not tell whose request it refuses for its size."""
TOMBSTONES_TIMEOUT_MS = 30_000
TOMBSTONES_BYTES = 32 << 10


class SetAside(NamedTuple):
    """The selected records of a topic that lie in a topic for errors.

    Attributes:
        records: how many there are; 0 if the topic cannot be read.
        obstacle: why they are not erased; empty if they are.
    """

    topic: messages.Topic
    ends: Ends
    records: int
    obstacle: str = ""


async def erase_records(name: str, selection: Selection) -> None:
    """See `Admin.erase_records`."""
    if selection.period == ALWAYS:
        selection = selection._replace(reopens=await can_reopen())
    topic = await check(name, selection)
    for one in await erase(topic, selection):
        if one.obstacle:
            log.warning("nothing was erased in %s, which has failed records: %s", one.topic.name, one.obstacle)


async def can_reopen() -> bool:
    """Returns whether the cluster can store `Erasure.reopens`."""
    return (await ask(messages.Status(), messages.StatusReply)).cluster_feature_level >= REOPEN_LEVEL


async def check(name: str, selection: Selection) -> messages.Topic:
    """Returns a topic, or raises the error with which its erasure would be refused. Changes nothing."""
    _, topic = await find_topic(name, "manage")
    if selection.reopens and not await can_reopen():  # an older node would drop the field without a word
        raise UnsupportedVersion(
            "final rows cannot be reopened yet; upgrade all nodes, and run `zbroker cluster finish-upgrade`",
            level=REOPEN_LEVEL,
        )
    if not is_made(topic, selection):
        if selection.once is not None and selection.erasure("", ()).is_purge:
            raise InvalidRequest(
                "an erasure with an end, but with neither keys nor a start, only purges old records: tables, mirrors "
                "and apps keep them, and would count a corrected load twice. Give the start too, with --from or since"
            )
        await _validate(topic, selection)
        if selection.once is not None and (await _has_loaded(topic, selection.once, reads_labels=False)):
            return await _find_made(topic, selection)
    return topic


def is_made(topic: messages.Topic, selection: Selection) -> bool:
    """Returns whether a topic has an erasure with a selection's name."""
    return _made_earlier(topic, selection) is not None


def _made_earlier(topic: messages.Topic, selection: Selection) -> messages.Erasure | None:
    name = selection.once and once_digest(selection.once)
    return next((each for each in topic.erasures if each.once == name), None) if name else None


async def _make(topic: messages.Topic, selection: Selection, ends: Ends) -> messages.Erasure:
    """Returns a selection's erasure, in the form that the cluster takes."""
    if len(selection.keys) > KEYS_MAX:
        raise InvalidRequest(f"an erasure has at most {KEYS_MAX:,} keys; erase them in several steps")
    if earlier := _made_earlier(topic, selection):  # the controller compares their digests
        return selection.erasure(new_request_id(), ends, "" if earlier.name is None else earlier.salt)
    if (await ask(messages.Status(), messages.StatusReply)).cluster_feature_level >= MANY_ERASURES_LEVEL:
        return selection.erasure(new_request_id(), ends, topic.topic_id)
    if len(selection.keys) > KEYS_MAX_BEFORE_UPGRADE:
        raise InvalidRequest(
            f"until `zbroker cluster finish-upgrade`, an erasure has at most {KEYS_MAX_BEFORE_UPGRADE:,} keys; erase "
            "them in several steps"
        )
    return selection.erasure(new_request_id(), ends)


async def erase(checked: messages.Topic, selection: Selection) -> list[SetAside]:
    """Erases records of a topic that `check` has returned, and returns what was done about its failed records."""
    _, topic = await find_topic(checked.name, "manage")  # it may have got partitions, or this erasure
    if topic.topic_id != checked.topic_id:
        raise TopicChanged(f"topic {topic.name!r} was deleted and created again meanwhile", topic=topic.name)
    if is_made(topic, selection):
        await commit(topic, await _make(topic, selection, ()))  # compares the selections, and waits
        remove_own_erased(topic.topic_id, topic.erasures)
        return []
    set_aside = await find_set_aside(topic, selection)
    ends, doomed = await _take_ends(topic, selection)
    group, producer = "", None
    if selection.once is not None:
        # After the ends: a load that begins later writes behind them. Of an earlier one, no row may be committed.
        group = group_of(topic.name, selection.once)
        fence = messages.InitProducerId(group, request_id=new_request_id())
        producer = await ask(fence, messages.InitProducerIdReply, TransactionCoordinator(group))
        if await _has_loaded(topic, selection.once):
            return await erase((await _find_made(topic, selection)), selection)
    if any(doomed.values()):
        await delete_keys(topic, doomed, producer, group)
    for one in set_aside:  # after the tombstones, which the user may have no right to write
        if not one.obstacle:
            plain = selection._replace(once=None, reopens=False)
            await commit_and_clean(one.topic, await _make(one.topic, plain, one.ends))
    await commit_and_clean(topic, await _make(topic, selection, ends))
    await send_all([AdminRequest(messages.Metadata(topics=[]), attempts=1, delay=ANNOUNCING_S)])  # for the delay alone
    return set_aside


async def commit(topic: messages.Topic, *erasures: messages.Erasure) -> None:
    """Commits an erasure, or several in a restore, and returns once every running replica knows them."""
    for _ in range(LATE_TRIES):
        request = messages.EraseRecords(topic.name, topic.topic_id, erasures[-1], preceding=erasures[:-1])
        late = (await ask(request, messages.EraseRecordsReply)).late
        if not late:
            return
    raise NotReady(
        f"the records of {topic.name} are erased, but {', '.join(late)} has not confirmed it, and may still serve "
        "them; see `zbroker cluster status`"
    )


async def commit_and_clean(topic: messages.Topic, erasure: messages.Erasure) -> None:
    """Commits an erasure, and removes its records from this account's cache, where no query may ever run again."""
    try:
        await commit(topic, erasure)
    finally:  # it may stand in spite of an error, and the cache loses nothing that it cannot make again
        remove_own_erased(topic.topic_id, (*topic.erasures, erasure))


async def compact_topic(name: str, erasure_id: str = "") -> None:
    """Has a compacted topic compacted up to its present ends. Needs the rights `read` and `write`.

    Each call stays in the topic's metadata, so call it only after an erasure. A repeated id changes nothing.
    """
    _, topic = await find_topic(name, "write")
    ends = tuple((end.offset, end.leader_epoch) for end in (await list_ends(topic)))
    erasure_id = erasure_id or new_request_id()
    request = messages.CompactTopic(name=name, topic_id=topic.topic_id, erasure_id=erasure_id, ends=ends)
    await ask(request, messages.CompactTopicReply)


async def _validate(topic: messages.Topic, selection: Selection) -> None:
    await validate(topic, await _make(topic, selection, [messages.ListOffsetsReply()] * len(topic.partitions)))


async def validate(topic: messages.Topic, erasure: messages.Erasure) -> None:
    """Raises the error with which an erasure would be refused."""
    request = messages.EraseRecords(name=topic.name, topic_id=topic.topic_id, erasure=erasure, validate_only=True)
    await ask(request, messages.EraseRecordsReply)


# Loads ---


async def _has_loaded(topic: messages.Topic, name: str, *, reads_labels: bool = True) -> bool:
    """Returns whether `produce --once` would leave out rows of an input, by its checkpoint or by its labels."""
    group = group_of(topic.name, name)
    numbers = list(range(len(topic.partitions)))
    wanted = messages.TopicPartitions(topic=topic.name, topic_id=topic.topic_id, partitions=numbers)
    request = messages.FetchOffsets(group=group, partitions=[wanted])  # naming them waits for an ending transaction
    reply = await ask(request, messages.FetchOffsetsReply, GroupCoordinator(group))
    if any(loaded_rows(one.metadata) for one in reply.offsets):
        return True
    if not reads_labels:
        return False
    offsets = offsets_below(await list_ends(topic))
    if not any(one.offset >= 0 for one in reply.offsets) and all(one.topic != topic.name for one in reply.expired):
        if not (ancestors := ancestors_of(topic)):
            return False
        # Only restored rows can lack their checkpoint.
        ends = (max(shared_ends(ancestors, number).values(), default=NO_END) for number in numbers)
        offsets = [range(each.start, min(each.stop, end)) for each, end in zip(offsets, ends, strict=True)]
    return name in (await tally(topic, offsets, Selection())).loads


async def _find_made(topic: messages.Topic, selection: Selection) -> messages.Topic:
    """Returns the topic if another process has made the erasure since it was described, and else refuses the name."""
    _, found = await find_topic(topic.name, "manage")
    if found.topic_id == topic.topic_id and is_made(found, selection):
        return found
    raise InvalidRequest(
        f"{selection.once!r} is already loaded into {topic.name}, so its rows would be erased and not loaded again; "
        "give the erasure and the load of the correction a new name"
    )


# Compacted topics ---


async def _take_ends(topic: messages.Topic, selection: Selection) -> tuple[Ends, dict[int, set[bytes]]]:
    """Returns the ends, and the keys that need a tombstone in each partition, since tables may have their values."""
    ends = await list_ends(topic)
    if "compact" not in str(topic.settings["cleanup"]):
        return ends, {}
    older = await tally(topic, offsets_below(ends), selection)
    # A tombstone also deletes a value that follows the ends, so they are taken again after the long search.
    newest = await list_ends(topic)
    newer = await tally(topic, [range(a.offset, b.offset) for a, b in zip(ends, newest, strict=True)], selection)
    doomed: dict[int, set[bytes]] = {}
    for found in (older, newer):
        for number in range(len(ends)):
            keys = found.keys.get(number, ()) if found.is_complete else selection.keys
            doomed.setdefault(number, set()).update(key for key in keys if key is not None)
    return newest, doomed


async def delete_keys(
    topic: messages.Topic,
    doomed: dict[int, set[bytes]],
    producer: messages.InitProducerIdReply | None = None,
    transaction: str = "",
) -> None:
    """Writes the tombstones of some keys of each partition, and has the topic compacted."""
    producer = producer or (await ask(messages.InitProducerId(), messages.InitProducerIdReply))
    await _write_tombstones(topic, doomed, producer, transaction)
    # Tombstones have the keys too, and only compaction begins their grace. Without room for this, it comes later.
    with contextlib.suppress(InvalidRequest):
        await compact_topic(topic.name)


async def _write_tombstones(
    topic: messages.Topic, doomed: dict[int, set[bytes]], producer: messages.InitProducerIdReply, transaction: str
) -> None:
    """Writes each tombstone once.

    Args:
        transaction: the transactional id of the correction's load, if any. That load fences tombstones that are late.
    """
    room = min(TOMBSTONES_BYTES, parse_size(topic.settings["max_batch"]) - HEADER_SIZE)
    now = time.time_ns() // 1_000_000
    for number, keys in doomed.items():
        partition = NamedPartition.of(topic, number)
        writer = PartitionWriter(
            exchange, partition, TOMBSTONES_TIMEOUT_MS, producer.producer_id, producer.producer_epoch
        )
        for some in _split(sorted(keys), room):
            rows = [(0, key, None, ()) for key in some]
            batch = encode_batch(rows, base_timestamp=now, max_timestamp=now, attributes=ERASING, with_crc=False)
            await writer.append(batch, transaction=transaction, adds=bool(transaction))
    if transaction:
        end = messages.EndTransaction(transaction, producer.producer_id, producer.producer_epoch, commit=True)
        await ask(end, messages.EndTransactionReply, TransactionCoordinator(transaction))


def _split(keys: Iterable[bytes], room: int) -> Iterator[list[bytes]]:
    some: list[bytes] = []
    size = 0
    for key in keys:
        if some and size + len(key) + 16 > room:
            yield some
            some, size = [], 0
        some.append(key)
        size += len(key) + 16
    if some:
        yield some


# Failed records ---


async def find_set_aside(topic: messages.Topic, selection: Selection) -> list[SetAside]:
    """Returns the topics in which the MQTT server, apps and bridges have set selected records of a topic aside."""
    found = []
    for other in (await metadata(None)).topics:
        is_own = other.name == refused_topic(topic.name)
        if other.error is not None or other.name == topic.name or not (is_own or is_error_topic(other.name)):
            continue
        one = SetAside(other, (), 0)
        try:
            ends = await list_ends(other)
            selected = await tally(other, offsets_below(ends), selection)
            one = SetAside(other, ends, selected.count if is_own else selected.origins[topic.name])
            if not one.records:
                continue
            await _validate(other, selection._replace(once=None))
            if one.records < selected.count:
                one = one._replace(obstacle="it also has records of other topics with these keys and times")
        except (UnknownTopic, TopicChanged):
            continue
        except ZBrokerError as error:
            one = one._replace(obstacle=str(error))
        found.append(one)
    return found
