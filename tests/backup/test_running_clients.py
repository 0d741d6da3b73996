"""Transactional producers and stream apps that run through a restore warn of lost records, and only of those."""

import contextlib
import shutil

import pytest
from backup.test_apps import Shop

from zbroker import Producer
from zbroker.backup import backup, restore
from zbroker.errors import ZBrokerError
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.long


def commit(producer, topic):
    with contextlib.suppress(ZBrokerError):
        with producer.transaction() as transaction:
            transaction.send(topic, b"1")
        return True
    return False


@pytest.mark.parametrize("unsaved", [0, 1])
def test_only_committed_records_that_the_backup_lacks_are_reported(unsaved, tmp_path, caplog):
    with running_node(tmp_path / "node") as node:
        shop = Shop(node.servers, node.servers, tmp_path)
        with shop.app().started(node.servers), Producer(node.servers, transactional_id="till") as producer:

            def sell(results):
                wait_for(lambda: commit(producer, shop.input), 30)
                wait_for(lambda: len(shop.read(node.servers, shop.output)) == results, 30)

            sell(1)
            backup(node.servers, shop.saved)
            if unsaved:
                sell(2)
            with contextlib.suppress(KeyError), producer.transaction() as transaction:
                transaction.send(shop.input, b"2")
                producer.flush()
                raise KeyError
            node.kill()
            shutil.rmtree(node.data)
            node.start()
            restore(node.servers, shop.saved)
            sell(2)
            sell(3)
    assert caplog.text.count("has lost acknowledged records, at least") == unsaved
    assert caplog.text.count("that the app had processed") == unsaved
