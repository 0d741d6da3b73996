"""The model test of a view's whole life: many seeds in simulated time, and a few on a real node. See `view_life`."""

from __future__ import annotations

import datetime
from functools import partial

import pytest
from data.views.simulated_site import SimulatedSite
from data.views.view_life import DAY, FOREVER, HOUR, Life
from support.patience import PATIENCE
from support.views import TODAY

from zbroker import Producer
from zbroker.backup import backup, restore
from zbroker.client.admin import erase_operations
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.operations import delete_records, find_topic
from zbroker.client.admin.selected_records import Selection, list_ends
from zbroker.data.views import covered_rows, finality, periods
from zbroker.data.views.final_rows import FinalRows
from zbroker.data.views.grid import Grid
from zbroker.formats.times import now_ms
from zbroker.operations.consequences.final_views import store_losses
from zbroker.protocol.unreadable import VOID

SEEDS, USUAL_SEEDS = 1000, 40
STEPS, REAL_STEPS = 40, 12
SQL = "select _key as k, _timestamp::date as day, ({} * sum(n))::bigint as n from T group by all"


def simulate(seed):
    return Life(SimulatedSite(), seed, 20_000 * DAY + 9 * HOUR).live(STEPS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(first, marks=pytest.mark.long) for first in range(USUAL_SEEDS, SEEDS, USUAL_SEEDS))]
)
def test_the_rows_fit_the_model_in_simulated_time(first):
    checked = set()
    for seed in range(first, first + USUAL_SEEDS):
        print("seed", seed)
        checked |= simulate(seed)
    assert checked >= {"open", "final", "closed", "reopened", "deleted", "stays"}


MISTAKES = {
    "a view forgets the records of a clock that was ahead": (finality, "joined", lambda *_: ()),
    "an erasure covers the rows that it only cuts": (Grid, "rows_within", Grid.rows_seeing),
    "rows stay reopened after later records have expired": (covered_rows, "_has_all_since", lambda *_: True),
    "only the topic knows what has expired": (FinalRows, "lost_until", lambda _, inputs: inputs[0].complete_from),
    "an expiry hides --afresh": (finality, "may_have_emptied", lambda source, *_: source.is_replaced),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_model_notices_a_mistake(mistake, monkeypatch):
    monkeypatch.setattr(*MISTAKES[mistake])
    with pytest.raises(AssertionError, match=r"is (final|closed|open|doubtful), and has"):  # noqa: PT012
        for seed in range(USUAL_SEEDS):
            simulate(seed)


class RealSite:
    """A node, and real workers whose clock the test sets. The node's clock stays, so nothing expires by itself."""

    can_choose_later_erasures = False

    def __init__(self, site, folder, monkeypatch):
        self._site, self._folder, self._monkeypatch = site, folder, monkeypatch
        self._workers = {}
        self._backups = 0

    def begin(self, partitions, margin, clock):
        self._partitions, self._margin = partitions, margin
        self._monkeypatch.setattr(periods, "now_ms", clock)
        self._monkeypatch.setattr(erase_operations, "ANNOUNCING_S", 0)
        self._site.create(partitions=partitions)

    def _run(self, operation, *arguments):
        return run_operation(self._site.admin, partial(operation, *arguments))

    def _topic(self):
        return self._run(find_topic, self._site.t)[1]

    def _ends(self):
        return self._run(list_ends, self._topic())

    def _renew_producer(self):
        self._site.producer = self._site.enter_context(Producer(self._site.servers))

    def recreate(self):
        self._site.admin.delete_topic(self._site.t)
        self._site.create(partitions=self._partitions)
        self._renew_producer()

    def complete_from(self):
        lost = [end.removed_until + 1 for end in self._ends() if end.log_start_offset and end.removed_until != VOID]
        return max(lost, default=-FOREVER)

    def send(self, record):
        before = now_ms()
        self._site.send({"n": record.n}, key=record.key, at=record.time, partition=record.partition)
        return before

    def delete(self, number, count):
        self._site.admin.delete_records(self._site.t, number, self._ends()[number].log_start_offset + count)

    def erase(self, erased):
        keys = tuple(map(str.encode, erased.keys))
        self._run(
            erase_operations.erase, self._topic(), Selection(keys, erased.since, erased.until, None, erased.reopens)
        )

    def back_up(self):
        self._backups += 1
        backup(self._site.servers, self._folder / f"backup{self._backups}", [self._site.t])

    def restore(self, *, with_later_erasures):
        assert not with_later_erasures
        self._site.admin.delete_topic(self._site.t)
        restore(self._site.servers, self._folder / f"backup{self._backups}", [self._site.t])
        self._renew_producer()

    def afresh(self):
        self._run(store_losses, [self._site.t])
        for number, end in enumerate(self._ends()):
            if end.offset > end.log_start_offset:
                self._run(delete_records, self._site.t, number, end.offset, VOID)

    def run(self, name, factor, *, restarts):
        site, view = self._site, f"{self._site.v}-{name}"
        running, known = self._workers.get(name, (None, None))
        if running is None or known != factor or restarts:
            if running is not None:
                running.worker.close()
            running = site.start_all({view: site.definition(SQL.format(factor), each="day", margin=self._margin)})
            self._workers[name] = running, factor
        for _ in range(2):  # the first step may only find that the input has changed
            running.settle()
        running.worker._jobs[view].view.finish()
        epoch = datetime.date(1970, 1, 1)
        return {(row["k"], (datetime.date.fromisoformat(row["day"]) - epoch).days): row["n"] for row in site.rows(view)}


@pytest.mark.timeout(10 * PATIENCE)
@pytest.mark.parametrize("first_day", [-100, 1], ids=["in the past", "ahead"])
@pytest.mark.parametrize("seed", range(10))
def test_the_rows_fit_the_model_on_a_real_node(site, tmp_path, monkeypatch, seed, first_day):
    Life(RealSite(site, tmp_path, monkeypatch), 2 * seed + (first_day > 0), TODAY + first_day * DAY + 9 * HOUR).live(
        REAL_STEPS
    )
