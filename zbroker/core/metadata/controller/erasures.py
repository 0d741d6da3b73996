"""Checks requests to erase records or to force a compaction, and returns the metadata records for them.

An erasure stays in its topic's metadata for good, so their size is limited, for each topic and for the cluster. A
repeated request changes nothing, since an erasure is recognized by its id or its name. The replicas remove the records
later, after they have applied the metadata. Every function is pure.

An erasure's *ends* are an offset and a leader epoch for each partition: it reaches only records below them, so a key
can be written again afterwards. An erasure with `ranges` has ends of 0, and reaches offsets in these ranges instead.
Its *name* (`once`) is optional, and lets a script repeat an erasure without erasing newer records.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from zbroker.core.metadata.controller.topic_lifecycle import find_topic
from zbroker.core.metadata.records import MetadataRecord, RecordsErased
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest, InvalidTopic
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.erasures import ALL_BYTES_MAX, DIGEST_BYTES, KEYS_MAX, TOPIC_BYTES_MAX, size_of
from zbroker.protocol.features import FOLLOW_LEVEL
from zbroker.protocol.messages import CompactTopic, EraseRecords, Erasure
from zbroker.shared import topics


def erase_records(state: ClusterState, request: EraseRecords) -> list[MetadataRecord]:
    """Returns the record of an erasure, unless the topic has one with its id or its name.

    A topic that is being restored takes erasures without ends. They reach no record, and only keep their names used.

    Raises:
        UnknownTopic, TopicChanged, InvalidTopic, InvalidRequest: the sentence says what to do.
    """
    topic, erasure = _find(state, request), request.erasure
    if erasure is None or (erasure.is_compaction and not topic.restoring):
        raise InvalidRequest("an erasure needs keys, a period, or both")
    if request.preceding and not topic.restoring:
        raise InvalidRequest("only a topic that is being restored takes several erasures at once")
    erasures = (*request.preceding, erasure)
    for each in erasures:
        _check_selection(topic, each)
    records = _add(state, topic, erasures, share=1.0)
    return [] if request.validate_only else records


def _check_selection(topic: TopicState, erasure: Erasure) -> None:
    app = topic.name.removeprefix(topics.APP_TOPIC_PREFIX).rpartition(".")[0]
    is_internal = topic.name.startswith(topics.APP_TOPIC_PREFIX) and topic.name != topics.app_errors(app)
    if is_internal and not erasure.is_compaction:  # a compaction changes nothing that the app reads
        raise InvalidTopic(f"topic {topic.name!r} is internal to a stream app; reset or delete the app instead")
    if erasure.since is not None and erasure.until is not None and erasure.since >= erasure.until:
        raise InvalidRequest("the period of an erasure must begin before it ends")
    if len(erasure.keys) > KEYS_MAX:
        raise InvalidRequest(f"an erasure has at most {KEYS_MAX:,} keys; erase them in several steps")
    if any(len(digest) != DIGEST_BYTES for digest in erasure.keys):
        raise InvalidRequest(f"an erasure names each key by a digest of {DIGEST_BYTES} bytes")
    if erasure.ranges and erasure.ends and not _has_valid_ranges(erasure):
        raise InvalidRequest("an erasure with ranges has pairs of lengths and an end of 0 for each partition")
    has_period = erasure.since != (0 if erasure.ranges else None) or erasure.until is not None
    if topic.settings.compacts and erasure.ends and has_period:
        raise InvalidRequest(
            f"topic {topic.name!r} is compacted, so a period cannot be erased: an older value of a key would count "
            "again. Erase by keys alone"
        )


def _has_valid_ranges(erasure: Erasure) -> bool:
    are_pairs = all(lengths and len(lengths) % 2 == 0 and sum(lengths) <= MAX_INT64 for lengths in erasure.ranges)
    return are_pairs and len(erasure.ranges) == len(erasure.ends) and not any(end for end, _ in erasure.ends)


def compact_topic(state: ClusterState, request: CompactTopic) -> list[MetadataRecord]:
    """Returns the record of an erasure that only has a topic compacted. Raises as `erase_records` does."""
    topic = _find(state, request)
    if not topic.settings.compacts:
        raise InvalidRequest(f"topic {topic.name!r} is not compacted; its setting `cleanup` is delete")
    # Whoever may only write must not use up the room for erasing.
    return _add(state, topic, [Erasure(request.erasure_id, request.ends)], share=0.5)


def _find(state: ClusterState, request: EraseRecords | CompactTopic) -> TopicState:
    topics.check_not_internal(request.name)
    if not request.topic_id:
        raise InvalidRequest("an erasure needs the id of the topic whose ends it has")
    return find_topic(state, request.name, request.topic_id)


def _add(state: ClusterState, topic: TopicState, erasures: Sequence[Erasure], *, share: float) -> list[MetadataRecord]:
    """Returns the records of the erasures that the topic lacks. They may fill the limits to the fraction `share`."""
    by_id = {each.id: each for each in topic.erasures}
    new = []
    for erasure in erasures:
        earlier = by_id.get(erasure.id)
        # A restored erasure is the same as ever. It may share its name with one that a restore had left out.
        if earlier is None and erasure.once and erasure.made_in is None:
            earlier = next((each for each in topic.erasures if each.once == erasure.once), None)
        if earlier is None:
            _check_new(topic, erasure)
            if erasure.ends:  # a restore keeps what the erasure was
                erasure = replace(erasure, reaches_copies=state.feature_level >= FOLLOW_LEVEL)
            new.append(by_id.setdefault(erasure.id, erasure))
        elif (set(earlier.keys), earlier.since, earlier.until) != (set(erasure.keys), erasure.since, erasure.until):
            raise InvalidRequest(
                f"topic {topic.name!r} has an erasure of this name with other keys or another period, so nothing "
                "was erased now; choose a new name"
            )
    if new:
        _check_room(state, topic, size_of(new), share)
    return [RecordsErased(topic.topic_id, erasure) for erasure in new]


def _check_new(topic: TopicState, erasure: Erasure) -> None:
    if not erasure.id:
        raise InvalidRequest("an erasure needs an id")
    if topic.restoring and erasure.ends:
        raise InvalidRequest(f"topic {topic.name!r} is being restored; erase once `zbroker restore` has finished")
    if not (topic.restoring or 0 < len(erasure.ends) <= len(topic.partitions)):
        raise InvalidRequest(f"an erasure has one end for each of the {len(topic.partitions)} partitions")
    if any(epoch > partition.epoch for (_, epoch), partition in zip(erasure.ends, topic.partitions, strict=False)):
        raise InvalidRequest("an end of the erasure has a leader epoch that has not begun; ask the leaders again")


def _check_room(state: ClusterState, topic: TopicState, size: int, share: float) -> None:
    sizes = {each.name: size_of(each.erasures) for each in state.topics.values()}
    if size + sizes[topic.name] > share * TOPIC_BYTES_MAX:
        raise InvalidRequest(
            f"topic {topic.name!r} has no room for more than its {len(topic.erasures):,} erasures; copy its "
            "records into a new topic, which begins without any"
        )
    if size + sum(sizes.values()) > share * ALL_BYTES_MAX:
        raise InvalidRequest(
            f"the cluster has no room for more erasures; copy the records of topic "
            f"{max(sizes, key=sizes.__getitem__)!r}, which has the most, into a new topic, and delete it"
        )
