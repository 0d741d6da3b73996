"""`zbroker group` and `zbroker consume --group` on a real node, and how fast a group is said to be."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from zbroker import Admin, Consumer, GroupDescription, GroupOffset, Producer
from zbroker.cli.commands.group import describe_lag
from zbroker.client.catch_up import CatchUpEstimate, estimate_catch_up
from zbroker.shared.lag import lag_and_deleted
from zbroker.testing.nodes import NodeProcess, running_node, wait_for


def run(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "zbroker", *arguments],
        capture_output=True, text=True, timeout=60, check=False, stdin=subprocess.DEVNULL,
        env={**os.environ, "ZBROKER_SERVERS": node.servers},
    )  # fmt: skip


def well(node: NodeProcess, *arguments: str) -> str:
    done = run(node, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def wrong(node: NodeProcess, *arguments: str) -> str:
    done = run(node, *arguments)
    assert (done.returncode, done.stdout) == (1, ""), done
    (line,) = done.stderr.splitlines()
    return line


def described(*offsets: tuple[int, int, int]) -> GroupDescription:
    """A group by hand: offset, lag and commit time of each partition."""
    return GroupDescription("g", "n1", "stable", 1, "sticky", 0, (), tuple(
        GroupOffset("t", number, offset, offset + lag, lag, time=at)
        for number, (offset, lag, at) in enumerate(offsets)
    ))  # fmt: skip


def test_a_new_group_starts_at_the_earliest_record(node: NodeProcess) -> None:
    well(node, "topic", "create", "orders")
    with Producer(node.servers) as producer:
        producer.send("orders", "waiting")
    assert well(node, "consume", "orders", "--until-end", "--group", "new") == "waiting\n"
    assert well(node, "consume", "orders", "--until-end", "--group", "late", "--from", "latest") == ""
    assert well(node, "consume", "orders", "--until-end") == ""


def test_a_pace_is_what_was_committed_between_two_commits() -> None:
    before = described((100, 1000, 0), (0, 50, 0), (7, 0, 0), (5, 9, 0))
    after = described((300, 800, 2000), (10, 90, 2000), (7, 0, 0), (5, 9, 0))
    assert estimate_catch_up(before, after) == {
        ("t", 0): CatchUpEstimate(100.0, 8.0),  # 200 records in two seconds; the lag shrinks by 100 a second
        ("t", 1): CatchUpEstimate(5.0, None),  # it grows
        ("t", 2): CatchUpEstimate(0.0, 0.0),
        ("t", 3): CatchUpEstimate(0.0, None),
    }
    assert estimate_catch_up(before, before) == {}


def test_who_reads_all_there_was_keeps_up_whatever_came_since() -> None:
    """Two looks just before a commit, and one just after it with a record that came since."""
    before = described((100, 90, 0), (5, 0, 0))
    after = described((200, 95, 2000), (5, 1, 0))
    assert estimate_catch_up(before, after) == {
        ("t", 0): CatchUpEstimate(50.0, 0.0),
        ("t", 1): CatchUpEstimate(0.0, 0.0),
    }


def test_a_group_that_is_too_far_behind_is_said_with_what_to_do() -> None:
    found = described((100, 3833, 0), (5, 0, 0))
    assert describe_lag(found, 3833) == ""
    why = "is 3,833 records behind, more than 1,000: it has no members, so start its workers"
    assert describe_lag(found, 1000) == why
    held = msgspec.structs.replace(found, members=("one",), offsets=(GroupOffset("t", 2, 4, 9, 5, held_back_at=4),))
    assert "held back by the transaction that is open at offset 4 of t/2" in describe_lag(held, 1)
    lost = GroupOffset("t", 7, 4, None, None)
    found = msgspec.structs.replace(found, offsets=(*found.offsets, lost))
    assert describe_lag(found, 5000).startswith("has an unknown lag in t/7")


def test_a_lag_that_cannot_be_seen_fails_the_check() -> None:
    assert "may not read" in describe_lag(msgspec.structs.replace(described((5, 0, 0)), hides_offsets=True), 9)
    assert "neither offsets nor members" in describe_lag(described(), 9)
    hanging = msgspec.structs.replace(described(), members=("one",), offsets=(GroupOffset("t", 0, None, 5, None),))
    assert "not committed any offset" in describe_lag(hanging, 4)
    assert describe_lag(hanging, 5) == ""
    offline = msgspec.structs.replace(hanging, offsets=(GroupOffset("t", 0, None, None, None),))
    assert "no leader answers" in describe_lag(offline, 5)


def test_a_stream_app_does_not_miss_the_records_that_it_deletes_itself() -> None:
    assert lag_and_deleted("_streams.shop.sums.key1.repartition", 10, 40, 45) == (5, 0)
    assert lag_and_deleted("sales.repartition", 10, 40, 45) == (5, 30)


@pytest.mark.slow
def test_a_stopped_group_is_behind_by_deleted_records_and_by_added_partitions(tmp_path: Path) -> None:
    with running_node(tmp_path / "node") as node, Admin(node.servers) as admin, Producer(node.servers) as producer:
        admin.create_topic("t", 2)
        producer.send("t", b"read", partition=1).result()
        well(node, "consume", "t", "--group", "g", "--from", "earliest", "--until-end")
        well(node, "topic", "alter", "t", "--partitions", "3")
        for partition in (0, 1, 1, 2, 2):
            producer.send("t", b"unread", partition=partition).result()
        admin.delete_records("t", 1, 3)
        admin.delete_records("t", 2, 1)
        assert [(one.lag, one.deleted) for one in admin.describe_group("g").offsets] == [(1, 0), (0, 2), (1, 1)]
        assert "3 records that the group had not committed" in well(node, "group", "describe", "g", "--max-lag", "5")
        done = run(node, "group", "describe", "g", "--max-lag", "4")
        assert done.returncode == 1
        assert "is 5 records behind, more than 4 (3 already deleted)" in done.stderr
        assert "missed 2" in done.stdout


@pytest.mark.slow
def test_a_group_from_its_first_record_to_its_deletion(tmp_path: Path) -> None:
    with running_node(tmp_path / "node") as node:
        well(node, "topic", "create", "sales", "--partitions", "2")
        assert well(node, "group", "list") == ""
        assert "there is no group 'invoices'" in wrong(node, "group", "describe", "invoices")
        with Producer(node.servers) as producer:
            for partition in (0, 1):
                values = [b"%d" % number for number in range(partition, 100, 2)]
                producer.send_many("sales", values, partition=partition)
        group = ("consume", "sales", "--group", "invoices", "--from", "earliest")
        first = well(node, *group, "--max", "30").split()
        rest = well(node, *group, "--until-end").split()
        assert sorted(map(int, first + rest)) == list(range(100))  # none twice
        assert well(node, "group", "list") == "invoices\n"
        found = json.loads(well(node, "group", "describe", "invoices", "--json"))
        assert (found["state"], found["coordinator"]) == ("empty", "node1")
        assert sum(one["offset"] for one in found["offsets"]) == 100
        text = well(node, "group", "describe", "invoices")
        assert "0 records behind" in text
        assert well(node, "group", "describe", "invoices", "--max-lag", "0") == text

        planned = run(node, "group", "reset", "invoices", "--shift", "-5")
        assert "nothing was changed yet; use --yes" in planned.stderr
        assert well(node, "group", "describe", "invoices") == text
        well(node, "group", "reset", "invoices", "--to", "earliest", "--yes")
        changes = json.loads(well(
            node, "group", "reset", "invoices", "--shift", "3", "--topic", "sales", "--partition", "1",
            "--json", "--execute",
        ))  # fmt: skip
        assert changes == [{"topic": "sales", "partition": 1, "before": 0, "after": 3}]
        alarm = run(node, "group", "describe", "invoices", "--max-lag", "96")
        assert alarm.returncode == 1
        assert "group invoices is 97 records behind, more than 96: it has no members" in alarm.stderr
        assert len(well(node, *group, "--until-end").split()) == 97

        with Consumer(node.servers, "sales", group="invoices", client_id="desk-7") as consumer:
            wait_for(lambda: not consumer.poll(0.1) and consumer.assignment())
            assert "desk-7" in well(node, "group", "describe", "invoices")
            for change in (("reset", "invoices", "--to", "0"), ("delete", "invoices")):
                assert "members" in wrong(node, "group", *change)
        well(node, "group", "delete", "invoices", "--topic", "sales")
        assert "neither offsets nor members" in run(node, "group", "describe", "invoices", "--max-lag", "0").stderr
        well(node, "group", "delete", "invoices")
        assert well(node, "group", "list") == ""
