"""Which views `zbroker view list` and the console find, and in which states."""

import json

import pytest
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker.client.records import Finding, GroupDescription, GroupOffset, TopicDescription
from zbroker.data.views.definition import Definition, encode_note
from zbroker.data.views.states import find_views
from zbroker.protocol.messages import ViewOutline
from zbroker.testing.nodes import wait_for

OUTLINE = ViewOutline(("t",), (("n", "DOUBLE"),))
FAILING = Finding("view_failing", "v", "", "", True)
LATE = Finding("view_may_be_wrong", "v", "", "", False)


def group(worker=None, note="", *, epoch=0, is_hidden=False):
    note = note if worker is None else encode_note(Definition("from t"), 1, 5, worker=worker)
    offsets = (GroupOffset("t", 0, 1, 1, 0, note=note),) if note else ()
    return GroupDescription("v", "node1", "empty", epoch, "", 0, (), offsets, is_hidden)


CASES = {
    "a worker": (group("running"), OUTLINE, [], [], "running"),
    "a late record": (group("running"), OUTLINE, [LATE], [], "running"),
    "a failure": (group("running"), OUTLINE, [LATE, FAILING], ["v"], "failing"),
    "a failure, for a user without findings": (group("running"), OUTLINE, [], ["v"], "failing"),
    "Ctrl-C": (group("stopped"), OUTLINE, [], ["v"], "stopped"),
    "--until-end": (group(""), None, [], [], "finished"),
    "no first record": (None, ViewOutline(("t",)), [], [], "waiting"),
    "a service that has never worked": (None, None, [FAILING], ["v"], "failing"),
    "a deleted input": (group(), OUTLINE, [], [], "stopped"),
    "a deleted input, before the upgrade": (group(), None, [], [], "stopped"),
    "a hidden input": (group(is_hidden=True), OUTLINE, [], [], "unknown"),
    "a deleted group": (None, OUTLINE, [], [], None),
    "a consumer's group": (group(epoch=2), None, [], [], None),
    "a reader that only commits": (group(note="mine"), None, [], [], None),
}


@pytest.mark.parametrize(("found", "outline", "findings", "not_current", "state"), CASES.values(), ids=CASES)
def test_a_views_state(found, outline, findings, not_current, state):
    topics = [TopicDescription("v", "id", {"cleanup": "compact"}, (), view=outline)]
    views = find_views(topics, [found] if found else [], findings, not_current)
    assert [one.state for one in views] == ([state] if state else [])


def test_an_input_that_a_user_may_not_read_is_not_called_deleted():
    topics = [TopicDescription("v", "id", {"cleanup": "compact"}, (), view=OUTLINE)]
    assert [find_views(topics, [group(is_hidden=one)])[0].deleted_inputs for one in (False, True)] == [("t",), ()]


def test_the_list_follows_a_views_life(site, monkeypatch):
    def listed():
        views = json.loads(CommandLine()(f"view list --json --servers {site.servers}"))
        return [(one["state"], one["inputs"], one["deleted_inputs"]) for one in views if one["name"] == site.v]

    site.create(retention="forever")
    running = site.start("select sum(n) as n from T")
    running.until(lambda: listed() == [("waiting", [site.t], [])])
    site.send({"n": 1})
    running.until(lambda: listed() == [("running", [site.t], [])])
    running.worker.stop()
    running.worker.retire()
    assert listed() == [("stopped", [site.t], [])]
    site.admin.delete_topic(site.t)
    wait_for(lambda: listed() == [("stopped", [site.t], [site.t])], PATIENCE)
    monkeypatch.setattr("zbroker.cli.terminal.on_terminal", lambda: True)
    lines = CommandLine()(f"view list --servers {site.servers}").splitlines()
    assert [site.v, "stopped", site.t, "(deleted)"] in map(str.split, lines)
    site.admin.delete_group(site.v)
    assert listed() == []
