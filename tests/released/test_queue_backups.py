"""What the second release makes of backups with and without queues."""

from __future__ import annotations

import pytest
from released.releases import SECOND

from zbroker import Admin
from zbroker.backup import backup
from zbroker.testing.nodes import running_node


@pytest.mark.tools
def test_the_second_release_refuses_only_a_backup_with_queues(install, tmp_path):
    saved = tmp_path / "saved"
    with running_node(tmp_path / "node") as node, Admin(node.servers, 40) as admin:

        def old_tool(command):
            return install(SECOND).python("-m", "zbroker", command, saved, "--servers", node.servers).stderr

        admin.declare_queue("resize", admin.create_topic("photos").name)
        backup(node.servers, saved)
        for command in ("backup", "restore"):
            with pytest.raises(AssertionError, match="has format 2, and this zbroker knows up to 1"):
                old_tool(command)
        admin.delete_queue("resize")
        backup(node.servers, saved)
        admin.delete_topic("photos")
        assert "restored 1 topic" in old_tool("restore")
