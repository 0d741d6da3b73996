"""What the finding `app_drops_late` is told of a dropped record."""

import pytest

from zbroker.core.broker.health.late_drops import LateDrops
from zbroker.streams.events import END_OF_TIME, Events, Origin
from zbroker.streams.task.late_keys import LateKeys
from zbroker.streams.task.lateness import LateRecords

NOW, MINUTE = 1_767_225_600_000, 60_000


def arrives_now(time, highest, key=b"van"):
    return Events([key], [1], [time], [Origin("in", 0, 7, time, key, append_time=NOW)], [highest])


@pytest.mark.parametrize(
    ("time", "highest", "watermark", "ending"),
    [
        (NOW - 9 * MINUTE, NOW, NOW, "raise grace=, or have windows corrected with allowed_lateness="),
        (NOW, NOW + 50 * MINUTE, NOW, "50m ahead of the broker's clock, so a producer's clock is fast"),
        (NOW + 9000 * MINUTE, END_OF_TIME, NOW, "is too far in the future; check the clock of its producer"),
        (5000, NOW, NOW, "is from a clock that was never set; check the clock of its producer"),
    ],
)
def test_the_cause_is_a_setting_or_a_clock(time, highest, watermark, ending):
    late = LateRecords()
    late.add_dropped(arrives_now(time, highest), watermark, None)
    cause = late.take_dropped().cause()
    assert cause.startswith("topic in, partition 0, offset 7, key 'van', whose time ")
    assert cause.endswith(f"{ending}. Dropped records: 1, of 1 key")


def test_the_first_record_is_named_once_and_a_long_key_leaves_room_for_the_cause():
    late = LateRecords()
    late.add_dropped(arrives_now(NOW - MINUTE, NOW, b"a" * 5000), NOW, "its window is gone")
    late.add_dropped(arrives_now(NOW - MINUTE, NOW, b"second"), NOW, None)
    cause = late.take_dropped().cause()
    assert f"key '{'a' * 100}'," in cause
    assert "its window is gone. " in cause
    assert late.take_dropped().cause() == ""


def test_the_log_and_each_node_name_the_keys_with_the_most_records():
    late, worker, coordinator, peer = LateRecords(), LateKeys(), LateDrops(), LateDrops()
    for now, key in enumerate([b"a", b"van", b"b", b"van", b"van", b"b", b"c"]):
        late.add(arrives_now(NOW - MINUTE, NOW, key), NOW, None)
        late.add_dropped(arrives_now(NOW - MINUTE, NOW, key), NOW, None)
        worker.merge(late.take_dropped())
        coordinator.add("app", now, worker.cause(), worker.total)
        coordinator.on_handshake(peer.ages(now), now, peer.causes(), peer.totals())
        peer.on_handshake(coordinator.ages(now), now, coordinator.causes(), coordinator.totals())
    keys = "of 4 keys (3 with key 'van', 2 with key 'b', 1 with key 'a', and so on)"
    assert keys in late.take_description()
    assert "key 'van', whose time" in peer.causes()["app"]
    assert peer.causes()["app"].endswith(f"Dropped records: 7, {keys}")


def test_a_flood_of_keys_hides_no_key_with_many_records():
    keys = LateKeys()
    keys.add({b"van": 9})
    keys.add({b"%d" % number: 1 for number in range(3000)})
    assert "Dropped records: 3009, of over 2,000 keys (9 with key 'van'" in keys.cause()
