"""Data folders that the released commits wrote open whole. `make_folders.py` has made them."""

import json

import pytest
from released.folder_contents import contents
from released.releases import FIRST, SECOND
from released.stored import snapshot_of, unpack

from zbroker import Admin, Consumer, Producer
from zbroker.protocol.features import MIN_LEVEL
from zbroker.testing.nodes import ClusterProcesses, wait_for


def newest_of_each_key(rows):
    return {row[3].partition(",")[0]: row for row in rows}


@pytest.mark.parametrize(
    ("commit", "case"),
    [
        pytest.param(commit, case, marks=[pytest.mark.smoke] if case == "1-killed" else [])
        for commit in (FIRST, SECOND)
        for case in ("1-stopped", "1-killed", "3-stopped", "3-killed")
    ],
)
@pytest.mark.long_cases("*-3-stopped")
def test_a_folder_opens_whole_and_goes_on(tmp_path, commit, case):
    folder = unpack(commit, case, tmp_path)
    expected = json.loads((folder / "contents.json").read_text())
    with ClusterProcesses(folder, int(case[0]), session_timeout="5s") as cluster:
        found = contents(cluster.servers)
        # Compaction goes on, so the table may have lost rows that later ones replace.
        table, written = found["records"].pop("table"), expected["records"].pop("table")
        assert newest_of_each_key(table) == newest_of_each_key(written)
        assert all(row in written for row in table)
        assert found == expected
        with Producer(cluster.servers) as producer:
            assert producer.send("tiny", b"new").result(30).offset == 6
            producer.send("plain", b"new")
        with Consumer(cluster.servers, "plain", group="left", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"new"]
        cluster.admin.alter_topic("tiny", retention="1d")
        cluster.wait_until_healed()
        assert cluster.admin.cluster().feature_level == MIN_LEVEL
        if case.endswith("stopped"):
            assert not any("all replicas crashed" in node.said() for node in cluster.nodes.values())
        for node in cluster.nodes.values():
            assert ("migrated" in node.said()) == (commit == FIRST)


@pytest.mark.keyless("the first release had none")
def test_a_cluster_that_was_open_stays_open_and_says_so(tmp_path):
    cluster = ClusterProcesses(unpack(FIRST, "1-stopped", tmp_path), 1, session_timeout="5s")
    node = cluster.nodes["node1"]
    settings = json.loads(node.config.read_text())
    del settings["cluster"]["open"]

    def listen_on(address):
        settings["cluster"]["nodes"]["node1"]["listen"] = address
        node.config.write_text(json.dumps(settings))

    def findings():
        with Admin(node.servers) as admin:
            return [(finding.code, finding.unhealthy) for finding in admin.cluster().findings]

    try:
        listen_on("0.0.0.0")
        for _ in range(2):
            node.start()
            wait_for(lambda: findings() == [("no_keys", False)], what="the finding")
            node.stop()
        listen_on("127.0.0.1")
        node.start()
        assert findings() == []
        node.stop()
        listen_on("0.0.0.0")
        before = snapshot_of(node.data)
        with pytest.raises(RuntimeError, match="this cluster has no key"):
            node.start()
        assert snapshot_of(node.data) == before
    finally:
        cluster.close()
