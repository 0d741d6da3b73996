"""What a restored topic and a restored cluster remember of those that they continue."""

from __future__ import annotations

import shutil

import pytest

from zbroker import Admin, Producer
from zbroker.backup import backup, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.operations.notify.shared_ledger import ledger_topic
from zbroker.protocol.messages import Ancestor
from zbroker.testing.nodes import running_node


@pytest.fixture
def node(tmp_path):
    with running_node(tmp_path / "node", topics={"fsync": "never"}) as node:
        with Admin(node.servers) as admin:
            admin.create_topic("readings", 2)
        yield node


def save_and_destroy(node, folder):
    """Adds two records to partition 1 and saves the cluster, which then loses its disk. Returns its metadata."""
    with Producer(node.servers) as producer:
        for value in (b"1", b"2"):
            producer.send("readings", value, partition=1)
    with BatchClient(node.servers) as client:
        before = client.metadata()
    backup(node.servers, folder)
    node.kill()
    shutil.rmtree(node.data)
    node.start()
    return before


def test_a_restore_of_a_restore_remembers_the_first_cluster_and_all_topics(node, tmp_path):
    first = save_and_destroy(node, tmp_path / "first")
    restore(node.servers, tmp_path / "first")
    second = save_and_destroy(node, tmp_path / "second")
    restore(node.servers, tmp_path / "second")
    node.stop()
    node.start()
    with BatchClient(node.servers) as client:
        cluster = client.cluster()
        (topic,) = client.metadata().topics
    assert len({first.cluster_id, second.cluster_id, cluster.id}) == 3
    assert cluster.origin == first.cluster_id
    assert topic.ancestors == (
        Ancestor(first.topics[0].topic_id, first.cluster_id, (0, 2), uncounted=((0, 0), (2, 2))),
        Ancestor(second.topics[0].topic_id, first.cluster_id, (0, 4), uncounted=((0, 0), (4, 4))),
    )


def test_a_cluster_with_topics_of_its_own_continues_no_other(node, tmp_path):
    saved = save_and_destroy(node, tmp_path / "saved")
    with BatchClient(node.servers) as client:
        client.create_topic("own")
        (note,) = restore(node.servers, tmp_path / "saved").notes
        assert "has topics of its own: own" in note
        cluster = client.cluster()
        topics = {topic.name: topic for topic in client.metadata().topics}
    assert cluster.origin == cluster.id
    assert [ancestor.origin for ancestor in topics["readings"].ancestors] == [saved.cluster_id]


def test_the_topic_of_notify_does_not_keep_a_cluster_from_continuing_another(node, tmp_path):
    saved = save_and_destroy(node, tmp_path / "saved")
    with BatchClient(node.servers) as client:
        client.create_topic(ledger_topic(client.cluster().id))
        assert restore(node.servers, tmp_path / "saved").notes == []
        assert client.cluster().origin == saved.cluster_id
