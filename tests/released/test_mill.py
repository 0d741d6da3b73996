"""A release's journal, mark, tickets, cursors, alarms, archive and deployment continue where they were."""

from __future__ import annotations

import json
import shutil

import msgspec
import pytest
from released.programs import mill
from released.releases import (
    EIGHTH,
    FIFTEENTH,
    FIFTH,
    HERE,
    NINTH,
    OLDEST_PEER,
    SEVENTH,
    SIXTH,
    TENTH,
    THIRTEENTH,
    TWELFTH,
)
from support.bridges import stored
from support.inboxes import Webhook
from support.patience import PATIENCE

import zbroker
from zbroker import Consumer
from zbroker.backup import restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.operations.deploy import model, survey
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.package import Package
from zbroker.operations.deploy.plan import make_plan
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
DAY = 86_400_000


@pytest.fixture(
    params=[
        FIFTH,
        pytest.param(SIXTH, marks=pytest.mark.long),
        pytest.param(SEVENTH, marks=pytest.mark.long),
        pytest.param(EIGHTH, marks=pytest.mark.long),
        pytest.param(NINTH, marks=pytest.mark.long),
        pytest.param(TENTH, marks=pytest.mark.long),
        pytest.param(TWELFTH, marks=pytest.mark.long),
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def commit(request):
    return request.param


@pytest.fixture
def kept(commit, tmp_path):
    shutil.unpack_archive(HERE / f"data/mill-{commit}.tar.gz", tmp_path)
    return json.loads((tmp_path / "kept.json").read_text())


def values(node, topic):
    return [record.value for record in stored(node.servers, topic)]


def read_with(node, cursor, count):
    found = []
    while len(found) < count:
        cursor, *records = mill.ask_plain(node.plain, "fetch", cursor)
        found += records[2::3]
    return found


def test_the_journal_tickets_and_cursors_continue(commit, kept, tmp_path):
    with running_node(tmp_path, plain=True) as node:
        assert len(values(node, "sacks")) == kept["sacks"]
        answered, newest = kept["tickets"]
        assert mill.ask_plain(node.plain, "produce", answered, "k", "c")[1] == "0 2"
        assert mill.ask_plain(node.plain, "produce", newest, "k", "d")[1] == "0 3"
        assert read_with(node, kept["cursor"], 3) == ["b", "c", "d"]
        # In the other releases' folders, this member's session had ended, so its last reply comes again.
        expected = (
            ["b", "c", "d"]
            if commit in (SIXTH, EIGHTH, TENTH, TWELFTH, THIRTEENTH, OLDEST_PEER, FIFTEENTH)
            else ["a", "b", "c", "d"]
        )
        assert read_with(node, kept["member"], len(expected)) == expected


@pytest.mark.parametrize("origin", ["data", pytest.param("backup", marks=pytest.mark.long)])
def test_groups_alarms_and_the_archive_continue(origin, commit, kept, tmp_path):
    if origin == "backup":
        shutil.rmtree(tmp_path / "data")
    with running_node(tmp_path) as node, BatchClient(node.servers, PATIENCE) as admin:
        if origin == "backup":
            restore(node.servers, tmp_path / "backup")
        assert admin.describe_group("scales").lag == 1
        admin.finish_upgrade()
        admin.reset_group("scales", 1, [("flour", 0)])
        with Consumer(node.servers, "flour", group="scales", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"added"]

        with Webhook() as webhook, mill.bakery.notifying(node.servers, webhook.url, *mill.ALARMS):
            wait_for(lambda: webhook.messages, PATIENCE, "the alarm")
        ((_, text),) = webhook.messages
        assert "unsent" in text
        assert "old" not in text

        (grain,) = (topic for topic in admin.metadata().topics if topic.name == "grain")
        removed_until = None if commit == FIFTH else mill.bakery.BEGIN + DAY  # the fifth release did not store it
        assert admin.read(grain, 0, 6, size=1)[0].removed_until == removed_until
        admin.delete_records("grain", 0, 6)
        assert admin.read(grain, 0, 6, size=1)[0].removed_until >= mill.bakery.BEGIN + 5 * DAY
        rows = zbroker.query("select n from grain order by n", servers=node.servers, archive=tmp_path / "archive")
        assert rows.fetchall() == [(2,), (3,), (4,), (5,)]


def test_a_deployed_folder_needs_no_change_and_can_be_rolled_back(kept, tmp_path):
    contents = model.Contents({file.name: file.read_bytes() for file in (tmp_path / "contents").iterdir()})
    found = {}
    for name, stored_record in kept["records"].items():
        record = msgspec.convert(stored_record, model.Record)
        release = record.current
        found[name] = survey.Installation(
            record=record, files=dict(release.files), unit=release.unit, is_running=True, machine=name
        )

    def changed_services(releases, **options):
        nodes = [survey.pair(name, found[name], release, contents) for name, release in releases.items()]
        return [(step.node.name, step.restart, step.services) for step in make_plan(nodes, contents, **options).steps]

    package = Package("zbroker.whl", {}, "0.7.2", "code", is_offline=False)
    assert (
        changed_services(survey.folder_releases(Folder(tmp_path / "plant", contents), package, found, contents)) == []
    )
    rollback = changed_services(survey.previous_releases(found), is_rollback=True)
    assert rollback == [("a", "", ("sifter",)), ("b", "", ("sifter",))]
