"""Describes what new settings would do to a topic's records, writers, views and queues, before they are applied.

A shorter retention or a switch to compaction deletes records for good, and may stop programs. The command line, `apply`
and the console show these sentences first. One change is refused here: compaction of a topic whose sampled records lack
keys, or cannot be read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from zbroker.base.text import command_line, escape_text, format_count, format_size, join_names
from zbroker.base.units import format_duration
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.operations import optional_request
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.part_names import MQTT_SERVER
from zbroker.client.records import GroupDescription, Record, TopicDescription
from zbroker.errors import InvalidSetting, NotReady, ZBrokerError
from zbroker.operations.consequences.losses import Losses, affected_views, losses_of
from zbroker.protocol import messages
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.topics import SETTINGS, TopicSettings, parse_settings

KEYS_CHECKED = 1000
"""So many of a topic's newest records, and of its oldest, need keys before it is compacted."""
WRITERS_NAMED = 5
SOON_S = 60
"""A record that expires within this time counts as deleted by the change: nobody could undo it in time."""
_HAVE_CONSEQUENCES = ("retention", "retention_size", "cleanup", "timestamp", "replicas", "partitions")


def consequences_of_settings(client: BatchClient, name: str, changes: Mapping[str, Any]) -> list[str]:
    """Returns sentences on the records that new settings delete or put at risk, and on the programs they affect.

    Call it before the change. What cannot be worked out is a sentence too.

    Raises:
        InvalidSetting: a setting is invalid, or would compact a topic whose records are not known to have keys.
    """
    found: list[str] = []
    parsed = parse_settings(changes)
    if changes.keys().isdisjoint(_HAVE_CONSEQUENCES):
        return found
    topic = next((one for one in client.topics() if one.name == name), None)
    if topic is None:  # the change itself reports that
        return found
    known = {key: value for key, value in topic.settings.items() if key in SETTINGS}
    old = replace(TopicSettings(), **parse_settings(known))
    new = replace(old, **parsed)
    losses = losses_of(old, new)
    if losses.compacts:
        _require_keys(client, name)
    if new.replicas < old.replicas:
        found.append(_fewer_replicas(name, old.replicas, new.replicas))
    if new.partitions > old.partitions:
        found += _moved_keys(client, name)
    if losses == (None, None, False) and (old.cleanup, old.timestamp) == (new.cleanup, new.timestamp):
        return found
    try:
        overview = client.overview(groups=True)
        for measured in (one for one in overview.topics if one.name == name):
            found += _deleted(client, measured, losses, overview.groups)
        found += affected_views(overview.groups, topic, new.to_strings())
        if overview.groups_missing:
            found.append(f"a node does not answer, so further views of {name} may stop")
        if losses.compacts:
            found += _affected_by_compaction(client, name)
    except ZBrokerError as error:
        found.append(f"the change may delete records of {name}, and stop its views; which is not known: {error}")
    return found


# Replicas and partitions ---


def _fewer_replicas(name: str, before: int, after: int) -> str:
    risk = "one lost disk then loses its records" if after == 1 else f"{after} lost disks then lose its records"
    return f"{name} keeps only {after} of its {before} copies, so {risk}"


def _moved_keys(client: BatchClient, name: str) -> Iterator[str]:
    """Yields what more partitions do to a topic whose newest records have keys, or cannot be read."""
    keys: set[bytes | None] = set()
    condition = ""
    try:
        if count_records(client.describe_topic(name)) != 0:
            client.sample(find_topic(client, name), KEYS_CHECKED, lambda record: keys.add(record.key), oldest=False)
    except ZBrokerError:
        condition = "if its records have keys, "
    if condition or keys - {None}:
        yield (
            f"{name} cannot go back to fewer partitions, and {condition}most keys move to another partition. Readers "
            "may then get a key's new records before its earlier ones"
        )


# Compaction ---


def _require_keys(client: BatchClient, name: str) -> None:
    try:
        keyless = _find_keyless(client, name)
    except ZBrokerError as error:
        raise InvalidSetting(
            f"cleanup: {name} can be compacted only if its records have keys, and they cannot be read: {error}",
            setting="cleanup",
        ) from None
    if keyless is None:
        return
    writers = _writers_of(client, name)
    known = f" ({_listed(writers)})" if writers else ""
    # `apply` cuts a longer message in its middle.
    raise InvalidSetting(
        f"cleanup: {name} has records without a key, as at offset {keyless.offset} of partition {keyless.partition}, "
        f"so compaction would stop its writers{known} and shrink its views. Use a new topic. Or send keys, and delete "
        f"the earlier records: `{command_line('topic delete-records', name, before='TIME')}`, or `--before latest`",
        setting="cleanup",
    )


def _find_keyless(client: BatchClient, name: str) -> Record | None:
    """Returns a record without a key from either end of a topic. The newest show what its writers do today."""
    keyless: list[Record] = []

    def take(record: Record) -> None:
        if record.key is None:
            keyless[:] = [record]

    described = client.describe_topic(name)
    if count_records(described) == 0:  # so an empty topic needs no right to read
        return None
    if offline := [part.partition for part in described.partitions if not part.leader]:
        raise NotReady(f"partition {offline[0]} has no leader; try again when its nodes are back")
    topic = find_topic(client, name)
    for oldest in (False, True):
        client.sample(topic, KEYS_CHECKED, take, oldest=oldest)
        if keyless:
            return keyless[0]
    return None


def _affected_by_compaction(client: BatchClient, name: str) -> Iterator[str]:
    writers = _writers_of(client, name)
    if MQTT_SERVER in writers:
        yield f"the MQTT server turns all devices away for as long as mqtt_routes names the compacted topic {name}"
    if others := [writer for writer in writers if writer != MQTT_SERVER]:
        yield f"these writers of {name} stop if they send a record without a key: {_listed(others)}"
    for queue in client.declared_queues():
        if name in queue.topics:
            yield f"the queue {queue.name} then drops a job once a newer record has its key"


def _writers_of(client: BatchClient, name: str) -> list[str]:
    """Returns the names of a topic's connected writers, as far as the nodes answer."""
    status = messages.Status(include_clients=True, include_writes=True)
    replies = client.ask_all([optional_request(replace(status), node) for node in client.metadata().nodes])
    clients = [one for reply in replies if isinstance(reply, messages.StatusReply) for one in reply.client_list or ()]
    writing = [one for one in clients if one.connections and any(write.topic == name for write in one.writes)]
    return sorted({escape_text(one.name) or one.address for one in writing})


def _listed(names: list[str]) -> str:
    more = len(names) - WRITERS_NAMED
    return ", ".join(names[:WRITERS_NAMED]) + (f" and {more:,} more" if more > 0 else "")


# Deleted records ---


def count_records(topic: TopicDescription) -> int | None:
    """Returns how many offsets a topic keeps, or None if a leader has not answered."""
    if any(part.high_watermark is None for part in topic.partitions):
        return None
    return sum((part.high_watermark or 0) - (part.start_offset or 0) for part in topic.partitions)


def _deleted(
    client: BatchClient, topic: TopicDescription, losses: Losses, groups: Sequence[GroupDescription]
) -> Iterator[str]:
    if losses.size is not None:
        yield from _deleted_by_size(topic, losses.size, groups)
    if losses.age is not None:
        yield from _deleted_by_age(client, topic, losses.age, groups)
    if losses.compacts and (count := count_records(topic)) != 0:
        records = "records" if count is None else format_count(count, "record")
        yield f"of the {records} of {topic.name}, compaction deletes all but the newest of each key for good"


def _deleted_by_age(
    client: BatchClient, topic: TopicDescription, age_ms: int, groups: Sequence[GroupDescription]
) -> Iterator[str]:
    age = format_duration(age_ms)
    if any(part.high_watermark is None for part in topic.partitions):
        yield f"the records of {topic.name} that are older than {age} are deleted for good"
        return
    expired: dict[int, range] = {}
    ago_s = age_ms / 1000 - SOON_S
    for part in topic.partitions:
        start, end = part.start_offset or 0, part.high_watermark or 0
        if start < end and ago_s > 0:
            end = client.past_end(topic.name, part.partition, ago_s).offset
        if start < end:
            expired[part.partition] = range(start, end)
    if expired and (old := _count_unheld(client, topic, expired)):
        total = format_count(count_records(topic) or 0, "record")
        yield f"retention={age} deletes about {old:,} of the {total} of {topic.name} for good"
        yield from _unread(topic, {number: offsets.stop for number, offsets in expired.items()}, groups)


def _count_unheld(client: BatchClient, topic: TopicDescription, expired: dict[int, range]) -> int:
    """Returns how many of some offsets, by partition, are no unfinished or dead jobs that a queue holds."""
    jobs: set[tuple[int, int]] = set()
    for queue in client.declared_queues():
        if topic.name in queue.topics and queue.settings.get("hold_retention") != "no":
            found = client.queue_cursors(queue.name).cursors
            cursors = {one.partition: one.offset for one in found if one.topic_id == topic.id}
            expired = {
                number: range(old.start, min(old.stop, cursors.get(number, 0))) for number, old in expired.items()
            }
            for page in client.unfinished_jobs(queue.name):
                jobs.update((job.partition, job.offset) for job in page if job.topic == topic.name)
    return sum(map(len, expired.values())) - sum(offset in expired.get(number, ()) for number, offset in jobs)


def _deleted_by_size(topic: TopicDescription, limit: int, groups: Sequence[GroupDescription]) -> Iterator[str]:
    if any(part.size is None for part in topic.partitions):
        yield f"the oldest records of {topic.name} are deleted for good where a partition exceeds {format_size(limit)}"
        return
    sizes = [part.size or 0 for part in topic.partitions]
    if excess := sum(max(0, size - limit) for size in sizes):
        yield f"up to {format_size(excess)} of the {format_size(sum(sizes))} of {topic.name} are deleted for good"
        starts = {}
        for part, size in zip(topic.partitions, sizes, strict=True):
            if size > limit:  # estimated as if all records had one size
                start, end = part.start_offset or 0, part.high_watermark or 0
                starts[part.partition] = end - (end - start) * limit // size
        yield from _unread(topic, starts, groups)


def _unread(topic: TopicDescription, starts: Mapping[int, int], groups: Sequence[GroupDescription]) -> Iterator[str]:
    """Yields the groups that lose records if some partitions start at these offsets."""
    names = [
        group.name
        for group in groups
        for one in group.offsets
        if one.topic == topic.name and one.offset is not None and one.offset < starts.get(one.partition, 0)
        if not group.name.startswith(LOAD_PREFIX)  # a load is no reader
    ]
    if names:
        yield f"these groups have not read all of those records of {topic.name}: {join_names(names)}"
