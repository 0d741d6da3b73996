"""The alarms that a release has written are neither repeated, nor cleared by old readings."""

import json

import pytest
from released.programs import freezers
from released.programs.shop import records

from zbroker import Admin, Producer

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]
BEGIN, MINUTE = 1_767_225_600_000, 60_000
WARM = {*range(2, 9), *range(20, 30), *range(40, 55)}


def test_a_raised_alarm_goes_on(install, node, tmp_path):
    def send(minutes):
        with Producer(node.servers, serializer="json") as producer:
            for minute in minutes:
                reading = {"celsius": -5 if minute in WARM else -20}
                producer.send("readings", reading, "freezer", timestamp=BEGIN + minute * MINUTE)

    def periods(topic):
        values = [json.loads(record.value) for record in records(node.servers, topic)]
        return [[(value[name] - BEGIN) // MINUTE for name in ("since", "until") if name in value] for value in values]

    with Admin(node.servers) as admin:
        for topic in ("readings", "alarms", "held"):
            admin.create_topic(topic, retention="forever")
    send([*range(10), *range(40, 50)])
    install("abe1519a").python(freezers.__file__, node.servers, tmp_path)
    assert periods("alarms") == periods("held") == [[2], [2, 9], [40]]
    send([*range(40), *range(50, 60)])
    freezers.main(node.servers, tmp_path)
    assert periods("alarms") == periods("held") == [[2], [2, 9], [40], [20], [20, 30], [40, 55]]
