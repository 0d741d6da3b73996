"""What `cluster rebalance` and `cluster remove` ask and say, and the hint at them."""

import contextlib
from unittest import mock

import pytest
from msgspec.structs import replace
from support.command_line import CommandLine

from zbroker import Admin, MovePlan, MoveProgress, NodeDescription, NodeShare
from zbroker.cli.commands import cluster_moves
from zbroker.client.empty_nodes import rebalance_hint
from zbroker.errors import InvalidRequest, NotReady
from zbroker.operations.deploy.run import Deployment
from zbroker.protocol.messages import User

cli = CommandLine()
PLAN = MovePlan(2, 900, {"b": NodeShare(2, 1, 900)}, {"b": NodeShare()}, ("a",), ("scale",), ("b.lan:1883",))
IDLE = MoveProgress(partitions=0, bytes_left=0, nodes=("a", "b"), leaving=(), waiting_for={})
BUSY = replace(IDLE, partitions=2, bytes_left=898, leaving=("b",))


@pytest.fixture
def admin(monkeypatch):
    """An admin client behind a terminal."""
    admin = mock.MagicMock(spec=Admin)
    admin.__enter__.return_value = admin
    admin.rebalance.return_value = admin.remove_node.return_value = PLAN
    admin.moves.return_value = IDLE
    monkeypatch.setattr("zbroker.cli.parsing.open_admin", lambda *_: admin)
    monkeypatch.setattr("zbroker.cli.terminal.is_terminal", lambda _: True)
    monkeypatch.setattr(cluster_moves, "WAIT_PAUSE_S", 0)
    return admin


@pytest.mark.parametrize(("command", "method"), [("rebalance", "rebalance"), ("remove b", "remove_node")])
@pytest.mark.parametrize(("option", "typed", "starts"), [("", b"n\n", 0), ("", b"y\n", 1), ("--yes", b"", 1)])
def test_the_plan_is_shown_and_starts_only_with_consent(admin, command, method, option, typed, starts):
    said = cli(f"cluster {command} {option}", stdin=typed, status=1 - starts)
    before_question, question, _ = said.partition("[y/N]")
    assert "b 2 -> 0 1 -> 0 900 B -> 0 B" in " ".join(before_question.split())
    assert bool(question) == bool(typed)
    assert sum(not call.kwargs.get("dry_run") for call in getattr(admin, method).call_args_list) == starts


def test_services_and_mqtt_addresses_are_named_before_the_question(admin):
    said = cli("cluster remove b", stdin=b"n\n", status=1)
    assert said.index("scale") < said.index("b.lan:1883") < said.index("[y/N]")


@pytest.mark.parametrize("option", ["", "--yes"])
def test_key_refresh_is_named_before_the_removal_starts(admin, option):
    admin.users.return_value = [User(name="sensor", keys=("k",))]
    admin.remove_node.side_effect = InvalidRequest("the plan")
    said = cli(f"cluster remove b {option}", status=1)
    assert said.index("`zbroker key refresh FILE`") < said.index("the plan")


@pytest.mark.parametrize("users", [[], [User(name="lamp", password_hash="h")], InvalidRequest("no keys")])
def test_key_refresh_is_not_named_without_key_files(admin, users):
    admin.users.side_effect = [users]
    assert "key refresh" not in cli("cluster remove b --yes")


def test_the_bar_follows_the_bytes_and_outlasts_a_controller(admin, monkeypatch):
    show = mock.Mock()
    monkeypatch.setattr(cluster_moves, "progress_bar", lambda: contextlib.nullcontext(show))
    held = replace(BUSY, bytes_left=298, waiting_for={"a": "is down"})
    admin.moves.side_effect = [BUSY, NotReady("no controller"), held, held, IDLE]
    assert cli("cluster rebalance --yes --wait").count("waiting for a, which is down") == 1
    assert [call.args[1:] for call in show.call_args_list] == [(0, 900), (600, 900), (600, 900)]


def test_a_wait_fails_if_somebody_cancels_the_removal(admin):
    admin.moves.side_effect = [BUSY, BUSY, IDLE]
    assert "was cancelled" in cli("cluster remove b --wait", status=1)


def test_following_a_rebalance_starts_nothing(admin):
    admin.moves.side_effect = [BUSY, BUSY, IDLE]
    cli("cluster rebalance --wait")
    admin.rebalance.assert_not_called()


def test_ctrl_c_cancels_nothing(admin):
    admin.moves.side_effect = [BUSY, KeyboardInterrupt]
    assert "the cluster carries on" in cli("cluster rebalance --yes --wait", status=130)
    admin.cancel_moves.assert_not_called()


def test_each_command_cancels_its_own_moves(admin):
    admin.moves.return_value = BUSY
    assert "the removal of b goes on" in cli("cluster rebalance --cancel")
    assert "b stays" in cli("cluster remove b --cancel")
    assert admin.cancel_moves.call_args_list == [mock.call(), mock.call("b")]


@pytest.mark.parametrize(
    ("kept", "new", "hints"),
    [(2, {}, True), (1, {}, False), (2, {"drained": True}, False), (2, {"leaving": True}, False)],
)
def test_the_hint_needs_an_empty_node_that_can_get_a_partition(kept, new, hints):
    nodes = [NodeDescription("a", "a", 1, partitions=kept), NodeDescription("b", "b", 1, partitions=0, **new)]
    assert bool(rebalance_hint(mock.Mock(nodes=nodes))) == hints


def test_a_deployment_ends_with_both_hints():
    nodes = [NodeDescription("a", "a", 1, partitions=2), NodeDescription("b", "b", 1, partitions=0)]
    cluster = mock.Mock(nodes=nodes, feature_level=None)
    health = mock.Mock(cluster=cluster, findings=[], services=[], live_nodes={"a", "b"})
    rollout = mock.Mock(provision=None, before=health, plan=mock.Mock(rounds=[], steps=[]))
    terminal = mock.Mock()
    Deployment(mock.Mock(), terminal)._report(rollout, mock.Mock(nodes=["b"]))
    assert "b has no partitions; `zbroker cluster rebalance`" in str(terminal.say.call_args_list)
    assert "`zbroker cluster remove a`" in str(terminal.warn.call_args_list)
