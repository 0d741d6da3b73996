"""The last release's archive and view of untidy JSON go on under the rule for such JSON."""

import json
from datetime import date

import pytest
from released.releases import OLDEST_PEER
from support.bridges import stored

import zbroker
from zbroker import Producer
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node

pytestmark = [pytest.mark.processes, pytest.mark.keyless(reason="the release's commands get no key")]

MARCH_3 = 1_772_496_000_000
DAY = 86_400_000
READINGS = [
    {"v": 9, "Temp": 20, "ENERGY": {"Power": 30}},
    {"v": "100", "temp": 22, "ENERGY": {"Power": "n/a"}},
    {"v": "n/a", "ENERGY": {"Power": 10}},
    {"v": 2, "ENERGY": 1.5},
]
DAILY = "select _timestamp::date as day, sum(v) as total, avg(ENERGY.Power) as watts from plugs group by all"


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    with running_node(tmp_path) as node:
        monkeypatch.setenv("ZBROKER_SERVERS", node.servers)
        node.admin.create_topic("plugs", 1, retention="forever")
        send(node, READINGS, MARCH_3)
        yield node


def send(node, values, timestamp):
    with Producer(node.servers, serializer="json") as producer:
        for value in values:
            producer.send("plugs", value, "kettle", timestamp=timestamp)


def run(*words):
    with pytest.raises(SystemExit, match="0"):
        cli.main(list(words), prog_name="zbroker")


def test_an_archive_without_raw_values_shows_each_value_that_was_sent(site, install, tmp_path):
    archive = tmp_path / "archive"
    bridge = ("bridge", "topic:plugs", f"parquet:{archive}", "--group", "files", "--no-raw", "--until-end")
    install(OLDEST_PEER).python("-m", "zbroker", *bridge)
    send(site, [{"v": 0.5, "temp": "24", "ENERGY": {"Power": [5, 6]}}], MARCH_3 + DAY)
    run(*bridge)
    site.admin.delete_records("plugs", 0, 5)

    sql = "select v::varchar, v + 0, temp + 0, coalesce(ENERGY.Power[1], ENERGY.Power) + 0 from plugs order by _offset"
    assert zbroker.query(sql, servers=site.servers, archive=archive).fetchall() == [
        ("9", 9, 20, 30),
        ("100", 100, 22, None),
        ("n/a", None, None, 10),
        ("2", 2, None, None),
        ("0.5", 0.5, 24, 5),
    ]


def test_a_view_keeps_its_keys_and_its_rows(site, install):
    view = ("view", "run", "daily", DAILY, "--each", "day", "--time-zone", "UTC", "--until-end")
    install(OLDEST_PEER).python("-m", "zbroker", *view)
    [old] = stored(site.servers, "daily")
    assert json.loads(old.value) == {"day": "2026-03-03", "total": 111, "watts": 20}

    send(site, [{"v": 0.5, "ENERGY": {"Power": "7"}}], MARCH_3 + DAY)
    run(*view)
    assert {record.value for record in stored(site.servers, "daily") if record.key == old.key} == {old.value}
    rows = zbroker.query("select day, total, watts from daily order by day", servers=site.servers).fetchall()
    assert rows == [(date(2026, 3, 3), 111, 20), (date(2026, 3, 4), 0.5, 7)]
