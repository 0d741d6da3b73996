"""What a stream app leaves in the audit log."""

from __future__ import annotations

from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.streams import App
from zbroker.testing.nodes import running_node, wait_for


def test_an_apps_report_of_its_lag_is_no_change_but_a_reset_of_a_group_is(tmp_path):
    cluster_key(key := tmp_path / "cluster.key").write()
    app = App("copier", key=key, state_dir=tmp_path / "state")
    app.stream("lines", str).to("copies")
    with running_node(tmp_path / "node", key=key) as node, Admin(node.servers, PATIENCE, key=key) as admin:
        admin.create_topics(["lines", "copies"])
        with Producer(node.servers, key=key) as producer:
            producer.send("lines", b"one")
        app.run(node.servers, until_end=True)
        assert [one.offset for one in admin.describe_group("copier").offsets] == [1]
        admin.reset_group("readers", "earliest", ["lines"])
        wait_for(lambda: "sent commit_offsets for 'readers'" in node.said(), PATIENCE)
        assert "sent commit_offsets for 'copier'" not in node.said()


def test_an_app_that_may_only_write_its_outputs_causes_no_refusal(tmp_path):
    cluster_key(key := tmp_path / "cluster.key").write()
    app = App("copier", key=tmp_path / "copier.key", state_dir=tmp_path / "state", on_error="rejected")
    app.stream("lines", str).to("copies")
    with running_node(tmp_path / "node", key=key) as node, Admin(node.servers, PATIENCE, key=key) as admin:
        admin.create_topics(["lines", "copies", "rejected"])
        own = "_streams.copier.*"
        rights = {"read": [own, "lines"], "write": [own, "copies", "rejected"], "manage": own, "group": "copier"}
        admin.add_user("copier", tmp_path / "copier.key", **rights)
        with Producer(node.servers, key=key) as producer:
            producer.send("lines", b"one")
        app.run(node.servers, until_end=True)
        assert admin.offsets("copies") == {0: 1}
        admin.create_topic("last")
        wait_for(lambda: "sent create_topic for 'last'" in node.said(), PATIENCE)
        assert "forbidden" not in node.said()
