"""A stream app recognises its own results after a restore, and no others."""

from __future__ import annotations

import pytest
from backup.sales import Sales
from msgspec.structs import replace

from zbroker import Admin, InvalidApp, Producer
from zbroker.backup import app_backup
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("old")) as old, running_node(tmp_path_factory.mktemp("new")) as new:
        yield old.servers, new.servers


@pytest.fixture
def sales(nodes, tmp_path):
    return Sales(nodes[0], tmp_path)


def run_without_b(sales, change):
    if change == "rename":
        return sales.run(without="b", pipeline="renamed")
    getattr(sales, change)()
    return sales.run(without="b")


@pytest.mark.parametrize("change", ["afresh", "reset", "rename"])
def test_old_rows_are_withdrawn_after_restores_into_other_clusters(sales, nodes, change, caplog):
    for servers, shops in zip(reversed(nodes), ["ab", "a"], strict=True):
        sales.run(shops)
        sales.back_up()
        sales.servers = servers
        sales.restore()
    sales.back_up()  # before the app has run there
    sales.restore()
    assert run_without_b(sales, change) == {"a": 2}
    assert (b"b", None) in [(record.key, record.value) for record in sales.results()]
    assert "earlier row" not in caplog.text


@pytest.mark.parametrize("change", ["afresh", "reset", "rename"])
def test_old_rows_are_withdrawn_if_the_app_itself_was_not_restored(sales, change):
    sales.run("ab")
    sales.back_up()
    sales.restore(sales.input, sales.output)
    sales.run()
    sales.restore(sales.input, sales.output)
    assert run_without_b(sales, change) == {"a": 1}


def test_an_app_that_needs_a_reset_after_a_restore_knows_its_rows(sales):
    sales.run("ab")
    sales.back_up()
    with Admin(sales.servers) as admin:
        internal = [one.name for one in admin.topics() if f".{sales.name}." in one.name]
    assert sales.restore(*internal, sales.output).apps == []
    assert run_without_b(sales, "reset") == {"a": 1}


def test_a_reset_before_the_backup_is_remembered(sales):
    sales.run("ab")
    sales.reset()
    for _ in range(2):
        sales.back_up()
        sales.restore()
    assert sales.run(without="b") == {"a": 1}


@pytest.mark.parametrize("saves_header", [True, False])
def test_rows_that_cannot_be_computed_again_stay(sales, saves_header, monkeypatch, caplog):
    saved_writers = app_backup.saved_writers

    def without_header(*arguments):  # as in version 0.17.0
        return replace(saved_writers(*arguments), headers=())

    sales.run("b")
    with Admin(sales.servers) as admin:
        admin.delete_topic(sales.input)
        admin.create_topic(sales.input)
    sales.reset()
    if not saves_header:
        monkeypatch.setattr(app_backup, "saved_writers", without_header)
    sales.back_up()
    sales.restore()
    assert sales.run("a") == {"a": 1, "b": 1}
    assert "keeps 1 earlier row" in caplog.text


def test_afresh_refuses_another_writers_restored_record(sales):
    sales.run("a")
    with Producer(sales.servers, serializer="json") as producer:
        producer.send(sales.output, {"n": 100}, key="target")
    sales.back_up()
    sales.restore()
    with pytest.raises(InvalidApp, match=f"offset 1 of {sales.output}/0, which was restored from a backup"):
        sales.afresh()
