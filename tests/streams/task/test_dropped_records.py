"""What the finding `app_drops_late` is told of a dropped record."""

import pytest

from zbroker.streams.events import END_OF_TIME, Events, Origin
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
    late = LateRecords("app")
    late.add_dropped(arrives_now(time, highest), watermark, None)
    cause = late.take_dropped()
    assert cause.startswith("topic in, partition 0, offset 7, key 'van', whose time ")
    assert cause.endswith(ending)


def test_the_first_record_is_named_once_and_a_long_key_leaves_room_for_the_cause():
    late = LateRecords("app")
    late.add_dropped(arrives_now(NOW - MINUTE, NOW, b"a" * 5000), NOW, "its window is gone")
    late.add_dropped(arrives_now(NOW - MINUTE, NOW, b"second"), NOW, None)
    cause = late.take_dropped()
    assert f"key '{'a' * 100}'," in cause
    assert cause.endswith("its window is gone")
    assert late.take_dropped() == ""
