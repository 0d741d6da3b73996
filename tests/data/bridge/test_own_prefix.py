"""The proof that a mirror's oldest records are its source's copies never covers another record."""

from types import SimpleNamespace

import pytest

from zbroker.client.records import Record
from zbroker.data.bridge.copy.labels import SOURCE_HEADER, VIA_HEADER, Label
from zbroker.data.bridge.copy.own_prefix import OwnPrefix
from zbroker.protocol.messages import Ancestor, Erasure, Topic

SOURCE, MIRROR = Topic(name="source", topic_id="a" * 32), Topic(name="mirror", topic_id="b" * 32)
NEW = "c" * 32


def log(*entries, compacts=False):
    """Returns a mirror's history. A number stands for the copy of that offset."""
    others = {
        "other": (b"1", ()),
        "tombstone": (None, ()),
        "retried": (b"1", ((VIA_HEADER, f"{SOURCE.topic_id}/0/0".encode()),)),
    }

    def record_at(offset):
        entry = entries[offset] if offset < len(entries) else "unwritten"
        if isinstance(entry, str) and entry not in others:
            return entry
        value, headers = others.get(entry, (b"1", ((SOURCE_HEADER, f"{SOURCE.topic_id}/0/{entry}".encode()),)))
        return Record(topic="mirror", partition=0, offset=offset, timestamp=1, key=b"k", value=value, headers=headers)

    return SimpleNamespace(record_at=record_at, start=entries.count("deleted"), end=len(entries), compacts=compacts)


def prove(history, *stored, source=SOURCE, mirror=MIRROR):
    prefix = OwnPrefix(source, mirror, 0, stored)
    prefix.verify(history)
    prefix.read_on(history, mirror, history.end, lambda: None)
    return prefix


@pytest.mark.parametrize(
    ("entries", "end"),
    [
        ((3, "empty", "erased", "retried", 7), 5),
        ((3, "other", 7), 1),
        ((3, "tombstone", 7), 1),
        ((3, "unreadable", 7), 1),
        ((3, 4, 3, 5), 2),  # two runs at once
        (("deleted", 1), 0),
    ],
)
def test_labels_prove_only_ascending_copies(entries, end):
    assert prove(log(*entries)).end == end


def test_erased_offsets_at_the_end_are_read_once_and_writes_go_on_behind_them():
    prefix = prove(log(3, "erased", "erased"))
    prefix.read_on(log(3, "unreadable", "unreadable"), MIRROR, 3, lambda: None)
    prefix.note_written(range(3, 4), 1, Label(SOURCE.topic_id, 0, 9), Label(SOURCE.topic_id, 0, 9))
    assert (prefix.end, prefix.is_final) == (4, False)


def test_a_record_that_only_the_mirrors_copies_have_may_be_another_sites():
    purged = Topic(name="mirror", topic_id=MIRROR.topic_id, erasures=(Erasure("e", (), until=5, reaches_copies=True),))
    assert prove(log("erased", 7), mirror=purged).end == 0
    assert prove(log(3, "tombstone", 4, "empty", 7, compacts=True)).end == 3


@pytest.mark.parametrize(
    ("offsets", "first", "end"), [(range(1, 3), 4, 3), (range(2, 4), 4, 1), (range(1, 4), 4, 1), (range(1, 3), 3, 1)]
)
def test_writes_prove_only_the_very_next_offsets(offsets, first, end):
    prefix = prove(log(3))
    prefix.note_written(offsets, 2, Label(SOURCE.topic_id, 0, first), Label(SOURCE.topic_id, 0, 9))
    assert prefix.end == end


@pytest.mark.parametrize(
    ("entries", "end"),
    [
        (("deleted",) * 4 + (4,), 5),
        (("deleted",) * 5 + (5,), 4),
        (("deleted", 1, 2), 3),
        (("deleted", 1, "other", 2), 2),
        (("deleted", "deleted", "other", 2), 0),
    ],
)
def test_a_stored_proof_ends_where_the_mirror_has_lost_records(entries, end):
    assert prove(log(*entries), prove(log(0, 1, 2, 3)).proof).end == end


def test_a_proof_outlasts_a_restore_and_no_new_topic():
    proof, expired = prove(log(0, 1, 2)).proof, log(*["deleted"] * 3)

    def restored(topic):
        return Topic(name=topic.name, topic_id=NEW, ancestors=(Ancestor(topic.topic_id, end_offsets=(2,)),))

    assert prove(expired, proof, source=restored(SOURCE)).end == 3
    assert prove(expired, proof, mirror=restored(MIRROR)).end == 2
    assert prove(expired, proof, source=Topic(name="source", topic_id=NEW)).end == 0
    assert prove(expired, proof, mirror=Topic(name="mirror", topic_id=NEW)).end == 0
