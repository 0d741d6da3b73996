"""Which erasures a copy has yet to follow, and which of its records they reach."""

import pytest
from msgspec.structs import replace

from zbroker.protocol.copies import (
    ALWAYS,
    APP,
    ARCHIVE,
    EXCEPT_KEYS,
    MIRROR,
    TABLE,
    VIEW,
    applied_by_view,
    compaction_id,
    erased_ends,
    pending_erasures,
    would_stop,
)
from zbroker.protocol.erasures import Rule, carried_over, make_erasure
from zbroker.protocol.messages import Ancestor, Erasure, Followed, Topic


def made(name, **selection):
    return replace(make_erasure(name, [(10, 0)], **selection), reaches_copies=True)


EARLIER = replace(made("earlier", keys=[b"a"]), reaches_copies=False)
PURGE, KEY, DAY = made("purge", until=5), made("key", keys=[b"a"]), made("day", since=1, until=5)


@pytest.mark.parametrize("kind", [TABLE, MIRROR, APP])
def test_a_long_term_copy_keeps_what_a_purge_or_an_earlier_version_has_erased(kind):
    erasures = [EARLIER, KEY, PURGE, DAY]
    assert pending_erasures(kind, erasures, "") == [KEY, DAY]
    assert pending_erasures(kind, erasures, "key") == [DAY]
    assert pending_erasures(kind, erasures, "day") == []
    assert pending_erasures(kind, erasures, "unknown") is None


@pytest.mark.parametrize("kind", [ARCHIVE, VIEW])
def test_archives_and_views_follow_every_erasure(kind):
    assert pending_erasures(kind, [EARLIER, PURGE], "") == [EARLIER, PURGE]


def test_which_erasures_stop_an_app():
    erasures = [EARLIER, PURGE, made("compaction"), KEY, DAY, made("fix", keys=[b"a"], once="fix")]
    stopping = {
        stops: [one.id for one in erasures if would_stop(Followed(APP, stops=stops), one)]
        for stops in ("", EXCEPT_KEYS, ALWAYS)
    }
    assert stopping == {"": [], EXCEPT_KEYS: ["day", "fix"], ALWAYS: ["key", "day", "fix"]}


def test_an_erasure_reaches_the_topics_before_its_own_and_none_after_it():
    topic = Topic(name="t", topic_id="third", ancestors=(Ancestor("first"), Ancestor("second")))
    assert erased_ends(KEY, topic, 0) == {"first": 2**63 - 1, "second": 2**63 - 1, "third": 10}
    assert erased_ends(carried_over(KEY, "second"), topic, 0) == {"first": 2**63 - 1, "second": 10}
    assert erased_ends(KEY, topic, 1)["third"] == 0


def test_ranges_spare_the_offsets_between_them():
    rule = Rule(replace(KEY, ends=((0, 0),), ranges=((1, 2, 3, 1),)), 0)
    assert [offset for offset in range(10) if rule.erases(offset, 0, 0, b"a")] == [1, 2, 6]


def test_a_views_topic_shows_what_it_has_applied_as_released_versions_wrote_it():
    assert compaction_id(KEY) == "follows-6fe9d7e903ae"
    own = [Erasure(compaction_id(KEY), ()), Erasure("another", ())]
    assert [applied_by_view([KEY, DAY], some) for some in (own, own[1:], [])] == ["key", "", ""]
