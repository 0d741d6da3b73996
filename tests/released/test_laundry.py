"""A release's purged queue, Celery tasks, views and left-out row go on.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

import json
import shutil
from contextlib import contextmanager

import pytest
from kombu import Connection, Queue
from released.clocks import node_at
from released.programs import laundry, market
from released.releases import HERE, OLDEST_PEER, THIRTEENTH
from support.bridges import query, stored
from support.patience import PATIENCE

from zbroker import QueueWorker
from zbroker.backup import restore

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]


@pytest.fixture(params=[pytest.param(THIRTEENTH, marks=pytest.mark.long), OLDEST_PEER])
def kept(request, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    shutil.unpack_archive(HERE / f"data/laundry-{request.param}.tar.gz", tmp_path)
    return json.loads((tmp_path / "kept.json").read_text())


@pytest.fixture(params=["data", "backup"])
def node_after(request, kept, tmp_path):
    @contextmanager
    def node_after(seconds):
        if request.param == "backup":
            shutil.rmtree(tmp_path / "data")
        with node_at(kept["stopped_at"] + 1000 * seconds, tmp_path, key="") as node:
            if request.param == "backup":
                restore(node.servers, tmp_path / "backup")
            yield node

    return node_after


def receive_tasks(servers, count):
    """Returns the first argument of so many tasks."""
    found = []

    def take(message):
        found.append(message.payload[0][0])
        message.ack()

    with (
        Connection(f"zbroker://{servers}") as connection,
        connection.Consumer([Queue("celery", max_priority=3)], on_message=take, prefetch_count=1),
    ):
        while len(found) < count:
            connection.drain_events(timeout=PATIENCE)
    return found


def test_purged_jobs_stay_away_and_a_delayed_task_waits(node_after):
    with node_after(120) as node:
        jobs = []
        with QueueWorker(node.servers, queue="ironing") as worker:
            worker.run(lambda job: jobs.append(job.value), until_empty=True)
        assert (jobs, node.admin.describe_queue("ironing").lost) == ([b"waiting"], 0)
        laundry.send_tasks(node.servers)  # the new usual task lies behind the release's delayed task
        assert receive_tasks(node.servers, 4) == ["urgent", "urgent", "usual", "usual"]


def test_a_delayed_task_comes_when_it_is_due(node_after):
    with node_after(laundry.DELAY_S + 120) as node:
        assert sorted(receive_tasks(node.servers, 3)) == ["delayed", "urgent", "usual"]


def test_views_keep_their_rows_and_the_bridge_adds_the_row_that_it_had_left_out(node_after, kept, tmp_path):
    with node_after(120) as node:
        changes = [len(stored(node.servers, view)) for view in laundry.VIEWS]
        laundry.run_views(node.servers)
        assert [len(stored(node.servers, view)) for view in laundry.VIEWS] == changes

        laundry.send_wash(node.servers, 2, 3, "wine")
        laundry.run_views(node.servers)
        kept["rows"]["loads"]["2"]["kilos"] = 8
        kept["rows"]["stained"]["all#3"] = {"machine": 2, "stains": 1}
        assert {view: market.keyed_rows(node.servers, view) for view in laundry.VIEWS} == kept["rows"]

        laundry.run_bridge(node.servers, tmp_path)
    table = query(f"sqlite:///{tmp_path}/laundry.db", "select machine, kilos, _misfits from loads order by kilos")
    assert table == [(None, 4, '{"machine":"B-3"}'), (1, 7, None), (2, 8, None)]
