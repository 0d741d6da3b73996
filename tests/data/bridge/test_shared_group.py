"""One group for two destinations."""

from __future__ import annotations

import pytest
from support.bridges import tcp

from zbroker import MemberDescription
from zbroker.data.bridge.outbound.shared_group import client_id_of, rivals
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source

POSTGRES = "sql:postgresql://ada:s3cret@db/plant"


def settings(sink, **options):
    return BridgeSettings(parse_source("topic:plant.*"), parse_sink(sink), group="g", **options)


def member(client, topic="plant.oven"):
    return MemberDescription("id", None, client, 1, "stable", (topic,), (), (), 0.0)


def are_rivals(one, other):
    return bool(rivals(one, [member(client_id_of(one)), member(client_id_of(other))]))


def test_bridges_are_rivals_if_their_destinations_differ():
    table = settings(POSTGRES, table="a")
    assert "s3cret" not in client_id_of(table)
    assert not are_rivals(table, settings("sql:postgresql://bob@db/plant?sslmode=require", table="a"))
    assert not are_rivals(settings("sql:sqlite:///p.db", table="a"), settings("sql:sqlite:///./p.db", table="a"))
    assert are_rivals(table, settings(POSTGRES, table="b"))
    assert are_rivals(table, settings(f"{POSTGRES}2", table="a"))
    assert are_rivals(table, settings("mqtt://hub/a"))
    assert are_rivals(settings("mqtt://hub/" + "ä" * 300 + "a"), settings("mqtt://hub/" + "ä" * 300 + "b"))
    assert are_rivals(settings("topic:{topic}", to_servers="a:1"), settings("topic:{topic}", to_servers="b:1"))


def test_a_loopback_address_is_another_place_on_another_machine(monkeypatch):
    local = settings("sql:postgresql://127.0.0.1/plant", table="a")
    remote = settings(POSTGRES, table="a")
    members = [member(client_id_of(one)) for one in (local, remote)]
    monkeypatch.setattr("socket.gethostname", lambda: "another machine")
    assert rivals(local, members[:1])
    assert not rivals(remote, members[1:])


def test_only_readers_of_the_same_topics_are_rivals():
    members = [member("a program"), member("elsewhere", "office")]
    assert rivals(settings(POSTGRES, table="a"), members) == {"a program"}


@pytest.mark.parametrize("kind", ["sql", "pub"])
def test_two_bridges_of_a_file_with_one_group_are_warned(kind, topic, bridge, tmp_path):
    sinks = {
        "sql": [f'sink: "sql:sqlite:///plant.db", table: {table}' for table in ("history", "now")],
        "pub": [f'sink: "pub:{tcp()}", bind: true' for _ in range(2)],
    }
    lines = [f'  b{n}: {{source: "topic:{topic}", group: {topic}, {sink}}}' for n, sink in enumerate(sinks[kind])]
    (tmp_path / "bridges.yaml").write_text("\n".join(["bridges:", *lines]))
    bridge("--config", tmp_path / "bridges.yaml").wait_to_say("give each its own --group", times=2)
