"""Recipients hear of alarms that cannot be read."""

from unittest.mock import Mock

from zbroker.errors import DataDamaged
from zbroker.operations.notify.alarm_reader import AlarmReader
from zbroker.operations.notify.messages import RecordDigest


def test_the_message_names_the_unreadable_offsets():
    consumer = Mock()
    consumer.poll.side_effect = DataDamaged("damaged", topic="alarms", partition=0, first=3, next=5)
    consumer.position.return_value = 3
    digest = RecordDigest()
    digest.add(AlarmReader(Mock(), Mock(), Mock())._poll(consumer))
    assert [line.text for line in digest.next_lines()] == [
        "alarms: offsets 3 to 4 of alarms/0 cannot be read, and may be alarms"
    ]
    consumer.skip_damaged.assert_called_once()
