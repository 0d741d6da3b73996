"""Transactions beside the programs and the nodes of the released commits."""

import contextlib
import json
import os
import re
import subprocess
import sys

import pytest
from released.releases import FIRST, HERE, SECOND, THIRD
from released.test_rolling_upgrade import TODAY, MixedCluster
from support.history import AFTER, BEFORE, History
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer, UnsupportedVersion
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture
def servers(shared):
    return shared.servers


@pytest.mark.keyless("the first release had none")
@pytest.mark.parametrize("commit", [FIRST, SECOND])
def test_clients_apps_and_backups_get_only_committed_records(install, commit, servers, tmp_path):
    """These releases know no transactions, so their end is before an open transaction."""

    def records(line):
        return [(offset, value.encode()) for offset, value in json.loads(line)]

    with Admin(servers, PATIENCE) as admin:
        topic = admin.create_topic(f"t{commit}").name
    command = [sys.executable, HERE / "programs/read_transactions.py", servers, topic, tmp_path]
    with contextlib.closing(History(servers, topic)) as history:
        history.write()
        with subprocess.Popen(command, env=os.environ | install(commit).variables, stdout=subprocess.PIPE) as program:
            try:
                assert records(program.stdout.readline()) == BEFORE
                history.commit()
                live, group, *others = map(records, program.communicate(timeout=200)[0].splitlines())
            finally:
                program.kill()
    assert (program.returncode, live, group) == (0, AFTER, AFTER[2:])
    results = list(enumerate(value for _, value in AFTER))
    assert others == ([results, AFTER] if commit == SECOND else [])


@pytest.mark.keyless("the shared node has none")
def test_a_release_with_transactions_waits_for_an_open_transaction(install, servers):
    with Admin(servers, PATIENCE) as admin:
        admin.create_topic("awaited")
    options = ("--from", "earliest", "--until-end", "--servers", servers)
    command = [sys.executable, "-m", "zbroker", "consume", "awaited", *options]
    variables = os.environ | install(THIRD).variables
    with contextlib.closing(History(servers, "awaited")) as history:
        history.write()
        with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as program:
            try:
                assert any(b"waiting for the transaction" in line for line in program.stderr)
                history.commit()
                printed = program.communicate(timeout=PATIENCE)[0]
            finally:
                program.kill()
    assert (program.returncode, printed.split()) == (0, [value for _, value in AFTER])


@pytest.mark.keyless("the shared node has none")
def test_a_group_goes_on_behind_a_marker_of_a_later_leader_epoch(install, shared, servers):
    """An old member commits the offset behind the marker with the epoch of the record before it."""

    def consume():
        options = ("--group", "late", "--from", "earliest", "--until-end", "--servers", servers)
        return install(SECOND).python("-m", "zbroker", "consume", "late", *options).stdout

    with Admin(servers, PATIENCE) as admin:
        admin.create_topic("late")
        with contextlib.closing(History(servers, "late")) as history:
            history.begin(b"1")
            shared.stop()
            shared.start()
            history.commit()
            assert admin.describe_topic("late").partitions[0].epoch > 0
            assert consume() == "1\n"
            assert [one.offset for one in admin.describe_group("late").offsets] == [2]
            history.send(b"2")
            assert consume() == "2\n"


def write(servers, value):
    with Producer(servers, transactional_id="till") as producer, producer.transaction() as transaction:
        transaction.send("sales", value)


def test_a_mixed_cluster_refuses_transactions_by_naming_the_old_node(install, tmp_path):
    with contextlib.closing(MixedCluster(tmp_path, 2, session_timeout="5s")) as cluster:
        cluster.spawn("node1", TODAY)
        cluster.spawn("node2", install(SECOND).folder)
        wait_for(cluster._all_serve, 60)
        cluster.admin.create_topic("sales", partitions=1)
        for node in cluster.nodes.values():
            with pytest.raises(UnsupportedVersion, match=r"node2\b.*upgrade"):
                write(node.servers, b"refused")
        assert cluster.admin.offsets("sales") == {0: 0}


@pytest.mark.long
def test_the_first_transaction_ends_the_way_back(install, tmp_path):
    old = install(SECOND).folder
    with contextlib.closing(MixedCluster(tmp_path, 1)) as cluster:
        node = cluster.nodes["node1"]
        cluster.bring_back("node1", old)
        cluster.admin.create_topic("sales")

        node.stop()
        cluster.bring_back("node1", TODAY)
        assert cluster.admin.transactions() == []  # looking raises no level
        with Producer(node.servers) as producer:
            producer.send("sales", b"plain")
        node.stop()
        cluster.bring_back("node1", old)

        node.stop()
        cluster.bring_back("node1", TODAY)
        write(node.servers, b"in a transaction")
        node.stop()
        cluster.spawn("node1", old)
        wait_for(lambda: not node.running, PATIENCE, "the old version to refuse the folder")
        assert re.search(r"and this version knows \d; start the version", node.said())

        cluster.bring_back("node1", TODAY)
        with Consumer(node.servers, "sales", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"plain", b"in a transaction"]
