"""A backup and a stream app's state that the releases have written. The first had neither."""

from __future__ import annotations

import json
import shutil

import pytest
from backup.sales import Sales
from released.programs import shop
from released.releases import (
    EIGHTH,
    FIFTEENTH,
    FIFTH,
    FOURTH,
    HERE,
    LAST,
    NINTH,
    OLDEST_PEER,
    SECOND,
    SEVENTH,
    SIXTH,
    TENTH,
    THIRD,
    THIRTEENTH,
    TWELFTH,
)
from released.stored import extract, resumed_node

from zbroker import Admin
from zbroker.backup import backup, restore
from zbroker.testing.nodes import running_node

pytestmark = [
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]


@pytest.fixture(
    params=[
        SECOND,
        THIRD,
        pytest.param(FOURTH, marks=pytest.mark.long),
        FIFTH,
        SIXTH,
        SEVENTH,
        EIGHTH,
        NINTH,
        TENTH,
        TWELFTH,
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def expected(request, tmp_path):
    shutil.unpack_archive(HERE / f"data/shop-{request.param}.tar.gz", tmp_path)
    return json.loads((tmp_path / "expected.json").read_text())


def test_a_backup_is_restored_whole(expected, tmp_path):
    with running_node(tmp_path / "new") as node:
        restore(node.servers, tmp_path / "backup")
        found = shop.content(node.servers)
    assert found.pop("group") == expected["backup"].pop("group") == [["orders", 0, 2]]
    for topic, saved in expected["backup"].items():
        assert found[topic]["records"] == saved["records"]
        assert found[topic]["settings"].items() >= saved["settings"].items()
    assert len(found["orders"]["records"]) == 2


@pytest.mark.parametrize("state", ["state", "no-local-copy"])
@pytest.mark.long_cases("450fbdc-no-local-copy", "f7217dc-*", "183117b-state", "5d30de6-no-local-copy", "69b785e-no-*")
def test_an_app_goes_on_with_its_state(expected, tmp_path, state):
    with running_node(tmp_path) as node:
        found = shop.run_round(node.servers, tmp_path / state, 1)
    assert found == expected["app"]
    assert '["ann", [1, 5, 6]]' in found["baskets"]  # the input has lost the first of these


@pytest.mark.tools
def test_the_last_release_saves_restores_and_reads_batches_with_restored_writers(install, tmp_path):
    with running_node(tmp_path / "node") as node, Admin(node.servers) as admin:

        def run(*words):
            return install(LAST).python("-m", "zbroker", *words, "--servers", node.servers).stdout

        sales = Sales(node.servers, tmp_path)
        sales.run("ab")
        for folder in ("first", "second"):
            run("backup", tmp_path / folder)
            admin.delete_topic(sales.output)
            run("restore", tmp_path / folder, "--topic", sales.output)
        assert run("consume", sales.output, "--from", "earliest", "--until-end").count('"n"') == 2
        sales.afresh()
        assert sales.run(without="b") == {"a": 1}


def test_a_backup_of_the_second_release_says_what_it_lacks(tmp_path, monkeypatch):
    key = extract("words", SECOND, tmp_path) / "cluster.key"
    monkeypatch.setenv("ZBROKER_KEY", str(key))
    with resumed_node(tmp_path, key=key) as old, running_node(tmp_path / "new", key=key) as new:
        lacks_app, lacks_users = restore(new.servers, tmp_path / "saved").notes
        assert "stream app words cannot go on where it was" in lacks_app
        assert "the backup lacks the users" in lacks_users
        with Admin(new.servers) as admin:
            assert admin.offsets("copies") == {0: 1}
        assert backup(old.servers, tmp_path / "saved").apps == ["words"]  # the next run adds what it lacks
