"""The totals, rankings and open windows of release 0.14.0 go on, with `.to()` and with `.to_table()`."""

import json

import pytest
from released.programs import taxis
from released.releases import EIGHTH
from support.bridges import stored

from zbroker import Producer
from zbroker.formats.row_versions import newest_versions

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]
BEGIN = 1_767_225_600_000


@pytest.mark.parametrize("changes_at_once", [False, True])
def test_totals_go_on_and_become_tables(changes_at_once, install, node, tmp_path):
    def send(zones):
        with Producer(node.servers, serializer="json") as producer:
            for zone in zones:
                producer.send("trips", zone, zone, timestamp=BEGIN)

    def rows(topic):
        return [(one.key.decode(), json.loads(one.value)) for one in newest_versions(stored(node.servers, topic))]

    for topic in ("trips", "zones", "best", "hours"):
        node.admin.create_topic(topic, retention="forever")
    send("cbbaaa")
    install(EIGHTH).python(taxis.__file__, node.servers, tmp_path, 3)
    node.admin.delete_records("trips", 0, 6)  # only the state knows these trips now
    send("bb")
    if not changes_at_once:
        taxis.main(node.servers, tmp_path, 4)
        for topic in ("zones", "hours"):
            assert {key: row["n"] for key, row in rows(topic)} == {"a": 3, "b": 4, "c": 1}
    send("aa")
    taxis.make_app(node.servers, tmp_path, "to_table").run(until_end=True)
    for topic in ("zones", "hours"):
        assert sorted((key, row["n"]) for key, row in rows(topic)) == [("a", 5), ("b", 4), ("c", 1)]
    [(_, ranking)] = rows("best")
    assert [row["n"] for row in ranking["best"]] == [5, 4]
