"""A release's erased records stay away, its dead job keeps its record, and its revoked task stays revoked.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

import json

import pytest
from released.programs import market, pharmacy
from released.releases import FIFTEENTH
from released.stored import extract
from released.test_laundry import node_after  # noqa: F401  (a fixture)
from support.bridges import stored

from zbroker import QueueWorker
from zbroker.shared.celery_layout import REVOKED_HEADER

pytestmark = [pytest.mark.processes, pytest.mark.keyless(reason="the folder is of a cluster without keys")]


@pytest.fixture
def kept(tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    return json.loads((extract("pharmacy", FIFTEENTH, tmp_path) / "kept.json").read_text())


def take_jobs(servers, queue):
    jobs = []
    with QueueWorker(servers, queue=queue) as worker:
        worker.run(jobs.append, until_empty=True)
    return jobs


def test_erasures_copies_and_revocations_go_on(node_after):  # noqa: F811
    with node_after(pharmacy.DELAY_S + 600) as node:
        sales = [(record.offset, record.key) for record in stored(node.servers, "sales")]
        assert sales == [(1, b"bob"), (2, b"eve"), (5, b"eve"), (7, b"bob"), (8, b"eve"), (9, b"ann")]

        node.admin.erase_records("sales", keys=["eve"])
        pharmacy.run_view(node.servers)
        rows = sorted(market.keyed_rows(node.servers, "daily").values(), key=lambda row: row["day"])
        assert rows == [{"day": "2026-03-01", "boxes": 12}, {"day": "2026-03-03", "boxes": 2}]

        assert (stored(node.servers, "prescriptions"), node.admin.redrive("checking")) == ([], 1)
        assert [job.value for job in take_jobs(node.servers, "checking")] == [b"scrawl"]

        tasks = take_jobs(node.servers, "celery.celery")
        assert {job.offset: (REVOKED_HEADER, b"") in job.headers for job in tasks} == {0: True, 1: False}
