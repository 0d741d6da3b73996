"""Copies and SQL sinks whose source or sink is restored from a backup, or comes back from an old disk image."""

from __future__ import annotations

import json
import os
import sys

import pytest
import zmq
from msgspec.structs import replace
from support.bridges import fill, numbers, query, tcp, values, wait_for_position
from support.patience import PATIENCE
from support.sites import without_clock

from zbroker import Admin
from zbroker.backup import backup, restore, restore_job
from zbroker.backup.cut_restore import abort_open
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, running_node, wait_for

NO_DISCONNECTS = """
from zbroker.data.bridge.copy import sink
sink.disconnects = lambda client: 0
"""


class Sinks:
    """A copy and a table, which are filled from the site's topic."""

    def __init__(self, site, servers, name, folder):
        self._site = site
        self._servers = servers
        self._name = name
        self.url = f"sqlite:///{folder}/plant.db"
        source = (f"topic:{name}", "--servers", site.servers, "--timeout", "3s")
        self.copy = (*source, f"topic:{name}", "--to-servers", servers, "--group", "copy")
        self.table = (*source, f"sql:{self.url}", "--table", "readings", "--group", "table")

    def record(self, first, end):
        fill(self._site.servers, self._name, [json.dumps({"n": n}).encode() for n in range(first, end)])

    def copied(self):
        with Admin(self._servers, PATIENCE) as admin:
            if self._name not in [topic.name for topic in admin.topics()]:
                return []
        return [json.loads(value)["n"] for value in values(self._servers, self._name)]

    def rows(self):
        if not query(self.url, "select name from sqlite_master where name = 'readings'"):
            return []
        return [n for (n,) in query(self.url, "select n from readings order by rowid")]


@pytest.fixture
def sinks(site, servers, name, tmp_path):
    return Sinks(site, servers, name, tmp_path)


@pytest.fixture
def catch_up(run, sinks):
    """Runs both bridges to the end. Returns their warnings."""

    def catch_up():
        warnings = []
        for command in (sinks.copy, sinks.table):
            status, said = run(*command, "--until-end")
            assert status == 0, said
            warnings += [line for line in said.splitlines() if "warning" in line]
        return warnings

    return catch_up


def test_sinks_go_on_exactly_over_restores_of_older_and_newer_backups(site, sinks, catch_up):
    sinks.record(0, 3)
    catch_up()
    sinks.record(3, 5)
    site.back_up("first")
    site.restore("first")
    sinks.record(10, 13)
    assert catch_up() == []
    expected = [*range(5), *range(10, 13)]
    assert sinks.copied() == sinks.rows() == expected

    site.restore("first")  # the sinks have gone on in a topic that this one does not continue
    sinks.record(20, 22)
    site.back_up("second")
    sinks.record(22, 24)
    catch_up()
    expected += range(20, 24)
    assert sinks.copied() == sinks.rows() == expected

    site.restore("second")
    sinks.record(30, 35)
    warnings = catch_up()
    assert ["restored from a backup that lacks" in line and "from offset 7 on" in line for line in warnings] == [
        True
    ] * 2
    assert sinks.copied() == sinks.rows() == [*expected, *range(30, 35)]
    assert catch_up() == []


def test_sinks_go_on_if_a_restore_omits_their_last_records(site, sinks, catch_up, monkeypatch):
    def with_open_transaction(copy, pieces):
        return abort_open(replace(copy, omitted=[(3, 5)]), pieces)

    sinks.record(0, 3)
    sinks.record(3, 5)
    catch_up()
    site.back_up()
    monkeypatch.setattr(restore_job, "abort_open", with_open_transaction)
    site.restore()
    sinks.record(10, 12)
    assert ["was restored" in line for line in catch_up()] == [True] * 2
    assert catch_up() == []
    assert sinks.copied() == sinks.rows() == [*range(5), 10, 11]


@pytest.mark.parametrize("new", [2, 8])
@pytest.mark.long_cases("2")
def test_after_an_old_image_a_copy_finds_its_place_and_a_table_asks(new, site, sinks, catch_up, run):
    sinks.record(0, 5)
    site.take_image()
    sinks.record(5, 10)
    catch_up()
    site.boot_image()
    sinks.record(100, 100 + new)
    expected = [*range(10), *range(100, 100 + new)]

    status, said = run(*sinks.copy, "--until-end")
    assert (status, "has lost records" in said, "from offset 5 on" in said) == (0, True, True)
    assert sinks.copied() == expected

    status, said = run(*sinks.table, "--until-end")
    assert (status, "`--on-diverged newer` to continue at offset 5" in said) == (1, True)
    assert sinks.rows() == list(range(10))
    assert run(*sinks.table, "--until-end", "--on-diverged", "newer")[0] == 0
    assert sinks.rows() == expected
    assert catch_up() == []
    assert sinks.copied() == sinks.rows() == expected


@pytest.mark.parametrize("event", ["restore", "boot_image"])
@pytest.mark.long_cases("boot_image")
def test_bridges_run_through_the_loss_of_their_source(event, site, sinks, bridge):
    sinks.record(0, 5)
    site.back_up()
    site.take_image()
    copy = bridge(*sinks.copy).ready()
    table = bridge(*sinks.table, "--on-diverged", "newer").ready()
    with Admin(site.servers, PATIENCE) as admin:
        for number in range(10):  # the image's metadata are older than those that the bridges have seen
            admin.create_topic(f"later{number}")
    sinks.record(5, 10)
    wait_for(lambda: sinks.copied() == sinks.rows() == list(range(10)), PATIENCE)
    getattr(site, event)()
    sinks.record(100, 108)
    wait_for(lambda: 107 in sinks.copied() and 107 in sinks.rows(), PATIENCE)
    assert sinks.copied() == sinks.rows() == [*range(10), *range(100, 108)]
    assert (copy.stop(), table.stop()) == (0, 0)


@pytest.mark.parametrize("epochs", ["follow the clock", "repeat", "go back"])
@pytest.mark.long_cases("follow the clock", "go back")
def test_bridges_that_an_image_still_has_as_members_skip_nothing(epochs, request, tmp_path, monkeypatch, bridge):
    if epochs != "follow the clock":
        without_clock(tmp_path, monkeypatch)
    site = request.getfixturevalue("site")
    sinks = request.getfixturevalue("sinks")
    choice = () if epochs == "follow the clock" else ("--on-diverged", "newer")
    bridges = [bridge(*command, "--timeout", "50s") for command in (sinks.copy, (*sinks.table, *choice))]
    sinks.record(0, 5)
    wait_for(lambda: sinks.rows() == list(range(5)) and sinks.copied() == list(range(5)), PATIENCE)
    site.take_image()
    for _ in range(3 if epochs == "go back" else 0):
        site.node.stop()
        site.node.start()
    sinks.record(5, 10)
    wait_for(lambda: sinks.copied() == sinks.rows() == list(range(10)), PATIENCE)
    for one in bridges:
        one.freeze()
    site.boot_image()
    sinks.record(100, 108)
    for one in bridges:
        one.thaw()
    wait_for(lambda: 107 in sinks.copied() and 107 in sinks.rows(), PATIENCE)
    assert sinks.copied() == sinks.rows() == [*range(10), *range(100, 108)]


@pytest.mark.parametrize("is_quiet", [False, True])
@pytest.mark.parametrize("event", ["restore", "boot_image"])
@pytest.mark.long_cases("restore-False", "boot_image-True", "restore-True")
def test_a_copy_runs_through_the_loss_of_its_sink(event, is_quiet, site, servers, topic, bridge, run):
    command = (f"topic:{topic}", f"topic:{topic}", "--group", topic, "--to-servers", site.servers)
    fill(servers, topic, numbers(0, 5))
    run(*command, "--until-end")
    site.back_up()
    site.take_image()
    copy = bridge(*command, "--timeout", "2s" if is_quiet else "30s")
    with Admin(site.servers, PATIENCE) as admin:
        for number in range(10):
            admin.create_topic(f"later{number}")
    fill(servers, topic, numbers(5, 10))
    wait_for(lambda: len(values(site.servers, topic)) == 10, PATIENCE)
    getattr(site, event)()
    end = 10 if is_quiet else 12
    if not is_quiet:
        fill(servers, topic, numbers(10, end))
    wait_for(lambda: len(values(site.servers, topic)) >= end, PATIENCE)
    assert copy.stop() == 0
    assert values(site.servers, topic) == numbers(0, end)


def test_a_copy_repairs_a_gap_that_its_first_batch_reveals(site, servers, admin, topic, bridge, run, tmp_path):
    """The batch can leave before the bridge has noticed the lost connection. Here the bridge never notices it."""
    (tmp_path / "sitecustomize.py").write_text(NO_DISCONNECTS)
    search_path = os.pathsep.join([str(tmp_path), *sys.path])
    command = (f"topic:{topic}", f"topic:{topic}", "--to-servers", site.servers, "--group")
    fill(servers, topic, numbers(0, 2))
    run(*command, "before", "--until-end")
    site.take_image()
    fill(servers, topic, numbers(2, 4))
    run(*command, "before", "--until-end")
    copy = bridge(*command, topic, "--timeout", "50s", env=os.environ | {"PYTHONPATH": search_path})
    wait_for_position(admin, topic, 4)
    site.boot_image()
    fill(servers, topic, [b"4"])
    copy.wait_to_say("has lost its records from offset 2 on")
    wait_for(lambda: values(site.servers, topic) == [b"0", b"1", b"4", b"2", b"3", b"4"], PATIENCE)


def test_a_sink_that_was_restored_from_a_backup_of_the_source_gets_only_the_rest(site, servers, topic, run, tmp_path):
    fill(servers, topic, numbers(0, 5))
    backup(servers, tmp_path / "seed", [topic])
    site.destroy()
    restore(site.servers, tmp_path / "seed")
    fill(servers, topic, numbers(5, 7))
    run(f"topic:{topic}", f"topic:{topic}", "--to-servers", site.servers, "--group", topic, "--until-end")
    assert values(site.servers, topic) == numbers(0, 7)


def test_a_bridge_whose_sink_is_away_keeps_its_group_in_use_and_takes_no_partition(bridge, tmp_path):
    """Its user has only the rights that the bridge needs when the sink is there."""
    cluster_key(tmp_path / "cluster.key").write()
    with running_node(tmp_path / "node", key=tmp_path / "cluster.key") as node:
        node.admin.create_topic("t")
        node.admin.add_user("copy", tmp_path / "copy.key", read="t", group="copy")
        there = ("--servers", node.servers, "--key", tmp_path / "copy.key")
        nobody = f"127.0.0.1:{free_ports(1)}"
        bridge("topic:t", "topic:copy", "--group", "copy", *there, "--to-servers", nobody, "--timeout", "1s")
        wait_for(lambda: any(group.name == "copy" and group.members for group in node.admin.groups()), PATIENCE)
        assert [member.target for member in node.admin.describe_group("copy").members] == [()]


def test_a_restored_topic_and_its_original_can_feed_one_sink(site, servers, topic, run, tmp_path):
    fill(servers, topic, numbers(0, 3))
    backup(servers, tmp_path / "seed", [topic])
    site.destroy()
    restore(site.servers, tmp_path / "seed")
    original = (f"topic:{topic}", f"topic:{topic}.all", "--group", topic, "--until-end")
    restored = (*original, "--servers", site.servers, "--to-servers", servers)
    run(*original)
    fill(site.servers, topic, numbers(100, 103))
    run(*restored)
    fill(servers, topic, numbers(3, 5))
    run(*original)
    status, said = run(*restored)
    assert (status, "warning" in said) == (0, False)
    assert values(servers, f"{topic}.all") == [*numbers(0, 3), *numbers(100, 103), *numbers(3, 5)]


def test_a_copy_notices_the_loss_of_a_sink_that_others_have_filled_again(site, servers, admin, topic, bridge, run):
    command = (f"topic:{topic}", f"topic:{topic}", "--to-servers", site.servers, "--group")
    fill(servers, topic, numbers(0, 2))
    run(*command, "before", "--until-end")
    site.take_image()
    fill(servers, topic, numbers(2, 4))
    run(*command, "before", "--until-end")
    copy = bridge(*command, topic, "--timeout", "50s")
    wait_for_position(admin, topic, 4)
    copy.freeze()
    site.boot_image()
    fill(site.servers, topic, [b"other"] * 3)
    copy.thaw()
    wait_for(lambda: values(site.servers, topic) == [*numbers(0, 2), *[b"other"] * 3, *numbers(2, 4)], PATIENCE)


@pytest.mark.parametrize("event", ["restore", "boot_image"])
@pytest.mark.long_cases("restore")
def test_sockets_get_each_new_record_and_no_old_record(event, request, tmp_path, monkeypatch, name, bridge, program):
    without_clock(tmp_path, monkeypatch)
    site = request.getfixturevalue("site")
    fill(site.servers, name, numbers(0, 3))
    readers = []
    bridges = []
    for group in ((), ("--group", "valves")):
        readers.append(program(zmq.PULL, bind=(address := tcp())))
        options = ("--servers", site.servers, "--timeout", "50s", "--from", "3", *group)
        bridges.append(bridge(f"topic:{name}", f"push:{address}", *options))

    def expect(first, end):
        for reader in readers:
            assert [reader.recv() for _ in range(first, end)] == numbers(first, end)

    fill(site.servers, name, numbers(3, 5))
    expect(3, 5)
    with Admin(site.servers, PATIENCE) as admin:
        wait_for_position(admin, "valves", 5)
    site.back_up()
    site.take_image()
    fill(site.servers, name, numbers(5, 10))
    expect(5, 10)
    for one in bridges:
        one.freeze()
    getattr(site, event)()
    fill(site.servers, name, numbers(100, 108))
    for one in bridges:
        one.thaw()
    expect(100, 108)
    assert "the bridge goes on at offset 5" in bridges[0].said


def test_a_table_reads_a_restored_topic_again_only_once(site, sinks, run):
    sinks.record(0, 2)
    site.back_up()
    site.restore()
    site.take_image()
    sinks.record(2, 4)
    run(*sinks.table, "--until-end")
    site.boot_image()
    for _ in range(2):
        assert run(*sinks.table, "--until-end", "--on-diverged", "earliest")[0] == 0
    sinks.record(100, 101)
    assert run(*sinks.table, "--until-end")[0] == 0
    assert sinks.rows() == [0, 1, 2, 3, 0, 1, 100]
