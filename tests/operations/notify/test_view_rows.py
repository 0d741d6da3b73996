"""The rows of a view as problems, in simulated time."""

from __future__ import annotations

import json

import pytest
from operations.notify.test_decisions import HOUR, MINUTE, NO_ANSWER, WELL, Copy, Site, cluster

from zbroker.client.records import ClusterDescription, Finding, NodeDescription, Record
from zbroker.operations.notify.context import NotifySettings
from zbroker.operations.notify.problems import combine
from zbroker.operations.notify.tracker import ProblemTracker
from zbroker.operations.notify.view_rows import MISSING, NO_VIEW, NUMBERED, ROWS_MAX, Look, observe_view, refusal_of

FAILING = Finding("view_failing", "weak", "the view weak is not up to date", "", True)


def row(key, **fields):
    return Record("weak", 0, 0, 0, key.encode(), json.dumps(fields).encode(), (("zbroker.view", b"-"),))


def seen(*rows, findings=(), uptime=HOUR, **look):
    nodes = (NodeDescription("node1", "hall", 5550, uptime=uptime),)
    described = ClusterDescription("id", "hall", "node1", 0, nodes, findings=findings)
    return combine([cluster(*findings), observe_view("weak", Look(rows, **look), described)])


def start(site):
    site.copies = [Copy() for _ in range(3)]
    for copy in site.copies:
        copy.tracker = ProblemTracker(
            2 * MINUTE, NotifySettings("", 10, 1, {}, (), None, None, views=("weak",)).watches
        )


@pytest.fixture
def site():
    site = Site()
    start(site)
    return site


DEAD = row("inv-3", inverter="inv-3", kw=0)
BOTH = ["alarm weak", "resolved: alarm weak"]


def test_a_lasting_row_is_told_once_whatever_its_values_and_a_brief_row_never(site):
    site.run(MINUTE, seen(row("inv-1", kw=1)))
    site.run(3 * HOUR, lambda now: seen(row("inv-3", inverter="inv-3", kw=now % 2 / 2)))
    site.run(5 * MINUTE, seen())
    assert site.titles == BOTH
    assert site.body(0).startswith("Problem: weak: inverter=inv-3, kw=0.")
    assert site.body(1).startswith("Resolved: weak no longer has the row inverter=inv-3, kw=0.")


def test_an_alarm_comes_once_and_is_resolved_once_through_a_reboot(site):
    site.run(5 * MINUTE, seen(DEAD))
    start(site)
    site.run(MINUTE, NO_ANSWER)
    site.run(MINUTE, seen(outdated="weak", uptime=5))
    site.run(10 * MINUTE, seen(DEAD))
    assert site.titles == BOTH[:1]
    start(site)
    site.run(10 * MINUTE, seen())
    start(site)
    site.run(10 * MINUTE, seen())
    assert site.titles == BOTH


@pytest.mark.parametrize(
    ("trouble", "code"),
    [
        (seen(row("new"), outdated="weak"), "not_current"),
        (seen(row("new"), outdated="weak", findings=(FAILING,)), "view_failing"),
        (seen(refusal=MISSING), "unreadable"),
        (seen(refusal=MISSING, findings=(FAILING,)), "view_failing"),
        (seen(*(row(str(n)) for n in range(ROWS_MAX + 1))), "too_many_rows"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_a_view_in_trouble_is_one_problem_and_its_alarms_neither_begin_nor_end(site, trouble, code):
    site.run(5 * MINUTE, seen(DEAD))
    site.run(6 * MINUTE, trouble)
    site.run(5 * MINUTE, seen(DEAD))
    assert site.titles == ["alarm weak", f"{code} weak", f"resolved: {code} weak"]


def test_a_node_that_has_just_started_does_not_show_that_a_view_is_current(site):
    site.run(5 * MINUTE, seen(outdated="weak"))
    site.run(5 * MINUTE, seen(uptime=20))
    assert site.titles == ["not_current weak"]


def test_hundreds_of_rows_are_told_together(site):
    site.run(3 * MINUTE, seen(*(row(str(n), id=n) for n in range(300))))
    site.run(3 * MINUTE, seen())
    assert site.titles == ["300 problems", "300 problems resolved"]


def test_a_copy_without_the_option_resolves_no_row(site):
    site.run(5 * MINUTE, seen(DEAD))
    site.copies = [Copy()]
    site.run(2 * HOUR, WELL)
    assert site.titles == ["alarm weak", "no longer watched: alarm weak"]


def test_text_stays_on_its_line_and_a_cut_row_keeps_its_key(site):
    wide = dict.fromkeys("abcd", "x" * 999)
    site.run(5 * MINUTE, seen(row("a\nb", name="a\nResolved: b, c=1", at=None), row("last", **wide, id="last")))
    first, _, second, _ = site.body(0).splitlines()
    assert first == r'Problem: weak: name="a\nResolved: b, c=1", at=null'
    assert second.startswith("Problem: weak: last: a=xxx")
    assert len(second) < 320


@pytest.mark.parametrize(
    ("rows", "is_noted", "refusal"),
    [
        ([], True, NUMBERED),
        ([row("all", kw=0)], False, NUMBERED),
        ([row("2026-03-03#2", day="2026-03-03")], False, NUMBERED),
        ([row("all", hall="all"), row("pump#2", id="pump#2")], False, ""),
        ([Record("weak", 0, 0, 0, b"a", b"1", ())], False, NO_VIEW),
    ],
)
def test_only_the_rows_of_a_view_with_keys_are_alarms(rows, is_noted, refusal):
    assert refusal_of(rows, is_noted_as_numbered=is_noted) == refusal
