"""Long copies and writes: their signs of life, their transaction's time, and what else may end a statement."""

from __future__ import annotations

import duckdb
import pytest
from support.patience import PATIENCE
from support.views import TODAY, Site

from zbroker import Admin, InvalidRequest
from zbroker.data.archive import log_reader
from zbroker.data.views import calendar, watchdog
from zbroker.errors import TransactionAborted
from zbroker.testing.nodes import PORTS_A_NODE, free_ports, running_node, wait_for

RECORDS = 30


@pytest.fixture
def on_progress(monkeypatch):
    """The functions that are called whenever a worker's watchdog gets a sign of life."""
    functions = []
    note_progress = watchdog.Watchdog.on_progress

    def call_functions(self):
        note_progress(self)
        for function in functions:
            function()

    monkeypatch.setattr(watchdog.Watchdog, "on_progress", call_functions)
    return functions


@pytest.mark.parametrize("work", ["conversion", "write", "take-over"])
def test_each_piece_of_long_work_is_a_sign_of_life(site, state, on_progress, monkeypatch, work):
    state.set_records(1 if work == "conversion" else 0)
    site.create()
    site.send(*({"n": n} for n in range(RECORDS)))
    sql = f"select _timestamp::date as day, {'sum(n)' if work == 'conversion' else 'n'} from T group by all"
    if work == "take-over":
        site.refresh(sql, each="day")
        pieces = log_reader.LogReader.pieces

        def single_records(self, *limits):
            for piece in pieces(self, *limits):
                yield from ([record] for record in piece) if self._topic.name == site.v else [piece]

        monkeypatch.setattr(log_reader.LogReader, "pieces", single_records)
    monkeypatch.setattr("zbroker.data.views.feed.SLICE_S", PATIENCE)
    signs = []
    on_progress.append(lambda: signs.append(None))
    site.start(sql, each="day").worker.step()
    assert len(signs) > RECORDS


def test_a_write_may_take_a_quarter_of_an_hour(site):
    site.create(retention="forever")
    site.send({"n": 1})
    site.refresh("select n from T")
    assert site.admin.describe_transaction(site.v).timeout == 900


def test_a_view_takes_a_clusters_shorter_limit_and_names_it_if_a_write_needs_longer(tmp_path, on_progress):
    port = free_ports(PORTS_A_NODE)
    cluster = {"name": "plant", "nodes": {"node1": {"address": f"127.0.0.1:{port}"}}, "max_transaction_timeout": "1s"}
    with (
        running_node(tmp_path / "node", port=port, cluster=cluster) as node,
        Admin(node.servers, PATIENCE) as admin,
        Site(node.servers, admin, "t") as site,
    ):
        site.create(retention="forever")
        site.send({"n": 1})
        running = site.start("select n from T")
        running.settle()
        producer = running.worker._jobs[site.v].view._writer.output._producer

        def outlast_the_transaction():
            if producer._transactions.callers:
                wait_for(lambda: admin.describe_transaction(site.v).last_outcome == "aborted", PATIENCE, "the timeout")

        on_progress.append(outlast_the_transaction)
        site.send({"n": 2})
        error = running.until(lambda: running.worker.errors.get(site.v))
        assert isinstance(error, TransactionAborted)
        assert "raise the cluster's max_transaction_timeout" in str(error)


@pytest.mark.parametrize(
    ("stop", "explained"),
    [(duckdb.InterruptException, KeyboardInterrupt), (duckdb.OutOfMemoryException, InvalidRequest)],
)
def test_ctrl_c_and_a_lack_of_memory_may_end_the_workers_own_statements(site, monkeypatch, stop, explained):
    def period_at(_calendar, _timestamp):
        raise stop("stopped")

    site.create()
    site.send({}, at=TODAY)
    monkeypatch.setattr(calendar.Calendar, "period_at", period_at)
    running = site.start("select _timestamp from T", each="day")
    with pytest.raises(explained):
        running.worker._jobs[site.v].view.plan()


def test_too_little_memory_for_the_start_is_explained(site):
    with pytest.raises(InvalidRequest, match="more with --memory"):
        site.start_all({site.v: site.definition("from T")}, memory=192)
