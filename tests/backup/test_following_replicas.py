"""A restored topic follows the cluster if the saved topic did."""

from zbroker.backup import backup, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.testing.nodes import running_node


def test_a_restore_sets_only_the_replicas_that_a_user_has_set(tmp_path):
    with running_node(tmp_path / "old") as node:
        node.admin.create_topic("follows")
        node.admin.create_topic("insync", min_insync=1)
        node.admin.create_topic("chosen", replicas=1)
        node.admin.create_topic("asked")
        backup(node.servers, tmp_path / "backup")
    with running_node(tmp_path / "new") as node, BatchClient(node.servers) as client:
        restore(node.servers, tmp_path / "backup", topics=["asked"], replicas=1)
        restore(node.servers, tmp_path / "backup", topics=["follows", "insync", "chosen"])
        found = {topic.name: topic.automatic for topic in client.metadata().topics}
    assert found == {"follows": ("replicas", "min_insync"), "insync": ("replicas",), "chosen": (), "asked": ()}
