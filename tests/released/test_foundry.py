"""An erasure reaches the final rows that a release wrote, as far as their SQL is known."""

import re
import shutil

import pytest
from released.clocks import node_at
from released.programs.cellar import STOPPED_AT
from released.programs.foundry import run_view, view_command
from released.programs.market import keyed_rows
from released.releases import FIFTEENTH, HERE, OLDEST_PEER, SIXTEENTH
from support.command_line import CommandLine

from zbroker import Admin

pytestmark = [pytest.mark.processes, pytest.mark.keyless(reason="the folder is of a cluster without keys")]

WITHOUT_B = [("a", 1), ("a", 2), ("a", 3)]
WITH_MIXED_ROWS = [("a", 3), ("b", 2), ("b", 4)]


@pytest.fixture(params=[OLDEST_PEER, SIXTEENTH])
def commit(request):
    return request.param


@pytest.fixture
def servers(commit, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    shutil.unpack_archive(HERE / f"data/foundry-{commit}.tar.gz", tmp_path)
    with node_at(STOPPED_AT, tmp_path, key="") as node:
        CommandLine()("cluster", "finish-upgrade", "--servers", node.servers)
        yield node.servers


def erase(servers):
    """Erases the oven `b`, and returns the command's warnings about the view `daily`."""
    said = CommandLine()("topic", "erase", "ovens", "--record-key", "b", "--yes", "--servers", servers)
    assert re.search(r"this also deletes (up to )?\d final rows? of daily", said)
    assert re.search("lose the records too: .*the view daily", said)
    return re.findall(r"warning: the view daily ([^,]+)", said)


def follow(servers, view):
    """Runs a view. Returns whether it has reported final rows that stay, and its rows."""
    said = run_view(servers, view)
    return "are final" in said, sorted((row["oven"], row["n"]) for row in keyed_rows(servers, view).values())


def test_an_erasure_after_the_views_have_run(servers):
    for view in ("daily", "mixed"):
        run_view(servers, view)
    assert erase(servers) == []
    assert follow(servers, "daily") == (False, WITHOUT_B)
    assert follow(servers, "mixed") == (True, WITH_MIXED_ROWS)


def test_an_erasure_before_the_views_have_run(servers, commit):
    assert erase(servers) == ["may keep final rows"] * (commit == OLDEST_PEER)
    assert follow(servers, "daily") == (False, WITHOUT_B)
    assert follow(servers, "mixed") == (True, WITH_MIXED_ROWS)
    # Before 0.28, an edit left no trace.
    assert follow(servers, "edited") == ((False, [("a", 3)]) if commit == OLDEST_PEER else (True, WITH_MIXED_ROWS))


def test_an_erasure_of_a_key_whose_records_have_all_expired(servers):
    run_view(servers, "daily")
    with Admin(servers) as admin:
        admin.delete_records("ovens", 0, 6)
    assert erase(servers) == []
    assert follow(servers, "daily") == (False, WITHOUT_B)


@pytest.mark.parametrize("commit", [SIXTEENTH])
def test_a_rollback_forgets_no_edit(servers, install):
    for view in ("daily", "edited"):
        run_view(servers, view)
        install(FIFTEENTH).python("-m", "zbroker", *view_command(servers, view))
        run_view(servers, view)
    erase(servers)
    assert follow(servers, "daily") == (False, WITHOUT_B)
    assert follow(servers, "edited") == (True, WITH_MIXED_ROWS)
