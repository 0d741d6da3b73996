"""Users across a backup and a restore."""

from __future__ import annotations

import pytest
from backup.commands import run
from click.testing import CliRunner

from zbroker import Admin, Producer
from zbroker.backup import backup, restore
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow


def left_out(node):
    return (
        "these saved users may have been removed on purpose, and are not restored: oven; if an interruption has left "
        f"them out, or you want them all back, run `zbroker restore saved --users --servers {node.servers}`"
    )


@pytest.fixture
def old(tmp_path, monkeypatch):
    """A node with two users, and its backup."""
    monkeypatch.chdir(tmp_path)
    cluster_key(tmp_path / "cluster.key").write()
    monkeypatch.setenv("ZBROKER_KEY", "cluster.key")
    with running_node(tmp_path / "old", key="cluster.key") as node, Admin(node.servers) as admin:
        admin.create_topic("readings")
        admin.add_user("oven", "oven.key", write="readings", rate="1MiB/s")
        admin.add_user("nightly", "nightly.key", read="*", group="*")
        assert backup(node.servers, "saved").users == 2
        yield node, admin


def test_key_files_work_in_the_new_cluster_and_a_removed_user_stays_so(old, tmp_path):
    assert "secret" not in (tmp_path / "saved/manifest.json").read_text()
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        assert (restore(node.servers, "saved", dry_run=True).users, admin.users()) == (2, [])
        assert (restore(node.servers, "saved", ["readings"]).users, admin.users()) == (0, [])
        assert (restore(node.servers, "saved").users, admin.users()) == (2, old[1].users())
        with Producer(node.servers, key="oven.key") as producer:
            assert producer.send("readings", b"21").result(30).offset == 0
        admin.remove_user("oven")
        assert restore(node.servers, "saved").notes[-1] == left_out(node)
    old[1].remove_user("oven")
    old[1].delete_topic("readings")
    assert restore(old[0].servers, "saved").users == 0


def test_resources_and_a_restore_keep_a_pattern_inside_a_level_with_a_warning(old, tmp_path):
    (tmp_path / "resources.yaml").write_text("users: {hall1: {publish: [meter-%u/#]}}")
    applied = run(old[0], "apply", "resources.yaml", "--yes")
    backup(old[0].servers, "saved")
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        restored = run(node, "restore", "saved")
        assert [user.publish for user in admin.users()] == [("meter-%u/#",)]
    for result in (applied, restored):
        assert (result.returncode, result.stderr.count("as in 'meter-hall1/#'")) == (0, 1), result.stderr


def test_restoring_a_deleted_topic_does_not_bring_back_a_removed_user(old, tmp_path):
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        restore(node.servers, "saved")
        admin.remove_user("oven")
        admin.delete_topic("readings")
        report = restore(node.servers, "saved")
        assert [user.name for user in admin.users()] == ["nightly"]
        assert [topic.name for topic in admin.topics()] == ["readings"]
        assert left_out(node) in report.notes


def test_a_removed_user_stays_removed_after_all_saved_keys_were_replaced(old, tmp_path):
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        restore(node.servers, "saved")
        admin.remove_user("oven")
        admin.add_key("nightly", "nightly2.key")
        admin.retire_keys("nightly")
        assert left_out(node) in restore(node.servers, "saved").notes
        assert [user.name for user in admin.users()] == ["nightly"]


def test_a_user_added_after_the_most_urgent_topic_does_not_keep_the_saved_users_out(old, tmp_path):
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        restore(node.servers, "saved", ["readings"])
        admin.add_user("panel", "panel.key", read="readings")
        assert restore(node.servers, "saved").users == 2
        assert [user.name for user in admin.users()] == ["nightly", "oven", "panel"]


def test_the_flag_completes_a_restore_that_was_interrupted_between_two_requests_for_users(old, tmp_path, monkeypatch):
    restore_users = BatchClient.restore_users
    with running_node(tmp_path / "new", key="cluster.key") as node, Admin(node.servers) as admin:
        with monkeypatch.context() as patch:
            patch.setattr(BatchClient, "restore_users", lambda client, users: restore_users(client, users[:1]))
            restore(node.servers, "saved")
        assert left_out(node) in restore(node.servers, "saved").notes
        result = CliRunner().invoke(cli, ["restore", "saved", "--users", "--servers", node.servers])
        assert result.exit_code == 0, result.output
        assert admin.users() == old[1].users()


def test_the_flag_restores_only_users_into_the_cluster_that_was_backed_up(old):
    node, admin = old
    saved = admin.users()
    admin.remove_user("oven")
    planned = restore(node.servers, "saved", users=True, dry_run=True)
    assert planned.notes == ["--users restores these users, with their saved keys: oven"]
    assert len(admin.users()) == 1
    report = restore(node.servers, "saved", users=True)
    assert (report.users, report.topics, report.groups) == (1, [], 0)
    assert admin.users() == saved


def test_the_flag_restores_users_together_with_a_named_topic(old):
    node, admin = old
    saved = admin.users()
    admin.remove_user("oven")
    admin.delete_topic("readings")
    restore(node.servers, "saved", ["readings"], users=True)
    assert admin.users() == saved
    assert [topic.name for topic in admin.topics()] == ["readings"]


def test_a_backup_without_the_right_to_the_users_says_so(old, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", "nightly.key")
    kept, lacking = backup(old[0].servers, "saved"), backup(old[0].servers, "other")
    assert (kept.users, kept.problems, lacking.users, lacking.problems) == (2, [], 0, [])
    assert "the users stay in the backup as they were" in kept.notes[0]
    assert "the users were not saved: that requires the cluster's key" in lacking.notes[0]


def test_another_cluster_key_and_a_name_that_is_taken_are_named(old, tmp_path, monkeypatch):
    cluster_key(tmp_path / "other.key").write()
    monkeypatch.setenv("ZBROKER_KEY", "other.key")
    with running_node(tmp_path / "new", key="other.key") as node, Admin(node.servers) as admin:
        nightly = admin.add_user("nightly", "nightly2.key")
        taken, other = restore(node.servers, "saved").notes
        assert taken == (
            "these users exist, and do not get their saved keys: nightly; to restore their keys, run "
            f"`zbroker user remove nightly --servers {node.servers}`, and then "
            f"`zbroker restore saved --users --servers {node.servers}`"
        )
        assert nightly in admin.users()
        assert "zbroker key refresh" in other
        admin.refresh_key("oven.key")
        with Producer(node.servers, key="oven.key") as producer:
            producer.send("readings", b"21").result(30)
