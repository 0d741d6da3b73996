"""Recipients hear of alarms that cannot be read."""

from unittest.mock import Mock

from zbroker.errors import DataDamaged
from zbroker.notify.messages import RecordDigest
from zbroker.notify.readers import AlarmReader


def test_the_message_names_the_unreadable_offsets():
    consumer = Mock()
    consumer.poll.side_effect = DataDamaged("damaged", topic="alarms", partition=0, first=3, next=5)
    digest = RecordDigest()
    digest.add(AlarmReader(Mock(), [])._poll(consumer))
    assert digest.message("hall").items == ["alarms: offsets 3 to 4 of alarms/0 cannot be read, and may be alarms"]
    consumer.skip_damaged.assert_called_once()
