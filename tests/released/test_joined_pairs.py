"""The joins of 0.25.1 go on. Their pairs stay final, and only pairs of this version are corrected."""

import json
from collections import Counter

import pytest
from released.programs import tills
from released.releases import OLDEST_PEER
from support.bridges import stored

from zbroker import Admin, Producer
from zbroker.formats.row_versions import newest_versions
from zbroker.testing.nodes import running_node

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.keyless(reason="about stored state")]

START = 1_735_689_600_000


def test_no_pair_is_doubled_or_wrongly_withdrawn(install, tmp_path, caplog):
    with running_node(tmp_path / "node") as node, Admin(node.servers) as admin:
        admin.create_topics(["orders", "payments", "readings", "places"], partitions=1, retention="forever")

        def send(topic, value, *minutes):
            with Producer(node.servers) as producer:
                for minute in minutes:
                    producer.send(topic, json.dumps(value), key="k", timestamp=START + minute * 60_000)

        def run():
            tills.main(node.servers, tmp_path / "state")
            found = {"paid": Counter(), "rooms": Counter(), "days": Counter()}
            for topic, sums in found.items():
                for row in newest_versions(stored(node.servers, topic)):
                    value = json.loads(row.value)
                    sums.update(value if topic == "paid" else {row.key.decode(): value["n"]})
            assert found["days"] == found["rooms"] + found["rooms"]  # each reading is in two windows
            return found["paid"], found["rooms"]

        send("orders", 1, 0, 10, 20)
        send("payments", 1, 10)
        send("places", "hall", 0)
        send("readings", 1, 0, 10, 20)
        install(OLDEST_PEER).python(tills.__file__, node.servers, tmp_path / "state")

        send("orders", 1, 30, 40)
        send("readings", 1, 30, 40)
        assert run() == ({"n": 5, "paid": 1}, {"hall": 5})

        send("payments", 1, 30)
        send("places", "store", 35)
        assert run() == ({"n": 5, "paid": 2}, {"hall": 4, "store": 1})
        assert "late" not in caplog.text

        send("payments", 1, 0, 20)
        send("places", "cellar", 5)
        assert run() == ({"n": 5, "paid": 2}, {"hall": 3, "store": 1, "cellar": 1})
        assert caplog.text.count("its history is full or began later") >= 3

        with pytest.raises(AssertionError, match="has format 7, and this zbroker knows up to 6"):
            install(OLDEST_PEER).python(tills.__file__, node.servers, tmp_path / "state")
