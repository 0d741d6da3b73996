"""The alarms that a release has written are neither repeated, nor cleared by old readings."""

import json

import pytest
from released.programs import freezers
from released.programs.shop import records
from released.programs.write_state import BEGIN, MINUTE, send_temperatures
from released.releases import SEVENTH
from released.stored import extract, resumed_node

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]


def test_a_raised_alarm_goes_on(tmp_path):
    def periods(topic):
        values = [json.loads(record.value) for record in records(node.servers, topic)]
        return [[(value[name] - BEGIN) // MINUTE for name in ("since", "until") if name in value] for value in values]

    with resumed_node(extract("freezers", SEVENTH, tmp_path)) as node:
        assert periods("alarms") == periods("held") == [[2], [2, 9], [40]]
        send_temperatures(node.servers, [*range(40), *range(50, 60)])
        freezers.main(node.servers, tmp_path / "state")
        assert periods("alarms") == periods("held") == [[2], [2, 9], [40], [20], [20, 30], [40, 55]]
