"""Links that are frozen or cut for longer than a lease, or than `delivery_timeout`. One node serves all tests."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from kombu.exceptions import OperationalError
from support.celery_shop import Shop
from support.patience import PATIENCE
from support.slow_link import SlowLink

from zbroker import Admin, Consumer
from zbroker.client.producer.producer import BUFFER_BYTES
from zbroker.testing.nodes import free_ports, running_node, wait_for

ONE_AT_A_TIME = ("--pool=threads", "--concurrency=1", "--prefetch-multiplier=1", "--without-mingle")


@pytest.fixture(scope="module")
def distant(tmp_path_factory):
    """A node, and the link through which all clients reach it."""
    port, near_port = free_ports(), free_ports(1)
    addresses = {"address": f"127.0.0.1:{port}", "advertised": f"127.0.0.1:{near_port}"}
    cluster = {"name": "test", "nodes": {"node1": addresses}}
    folder = tmp_path_factory.mktemp("celery") / "node"
    with SlowLink(port, 10**9, near_port) as link, running_node(folder, port=port, cluster=cluster) as node:
        yield addresses["advertised"], link, node


@pytest.fixture
def servers(distant):
    return distant[0]


@pytest.fixture
def link(distant):
    yield distant[1]
    distant[1].flowing.set()


@pytest.mark.parametrize("fault", ["frozen", "cut"])
def test_a_worker_goes_on_after_an_outage_beyond_its_lease(distant, servers, link, tmp_path, fault):
    with Shop(servers, tmp_path) as shop, Admin(servers, PATIENCE) as admin:
        shop.worker("first", *ONE_AT_A_TIME, "-E")
        shop.press.delay("across", until="finish")
        shop.press.delay("waiting")
        shop.wait_for_runs("across")
        if fault == "frozen":
            link.flowing.clear()
        else:
            distant[2].kill()
        time.sleep(3)  # the outage
        (tmp_path / "finish").touch()
        wait_for(lambda: "succeeded" in shop.said("first"), PATIENCE)
        if fault == "frozen":
            link.flowing.set()
        else:
            distant[2].start(PATIENCE)
        shop.wait_until_done(admin)
        assert shop.app.control.ping(limit=1, timeout=PATIENCE)
        assert len(shop.runs("waiting")) == 1
        assert len(shop.runs("across")) == 1 or "may run" in shop.said("first")
        assert "Connection to broker lost" not in shop.said("first")


def test_celery_does_not_repeat_a_send_whose_outcome_is_unknown(servers, link, tmp_path, caplog):
    with Shop(servers, tmp_path, {"delivery_timeout": 2}) as shop:
        shop.press.delay("first")
        link.flowing.clear()
        with pytest.raises(OperationalError, match="delivery_timeout"):
            shop.press.apply_async(("unsure",), task_id="unsure-id", retry_policy={"max_retries": None})
        link.flowing.set()
        assert "press[unsure-id] may be stored" in caplog.text
        shop.press.delay("last")
        with Consumer(servers, shop.queue, start="earliest", until_end=True) as consumer:
            assert sum(b"unsure-id" in record.value for record in consumer) <= 1


@pytest.mark.parametrize(("fault", "pool"), [("frozen", "threads"), ("cut", "prefork")])
def test_what_follows_a_task_is_sent_once_after_a_long_outage(distant, servers, link, tmp_path, fault, pool):
    options = {"delivery_timeout": 2, "settings": {"lease": "10m"}}
    # Celery's own further attempts would only call for a longer outage.
    with Shop(servers, tmp_path, options, task_publish_retry=False) as shop, Admin(servers, PATIENCE) as admin:
        shop.worker("first", f"--pool={pool}", "--concurrency=3", "--without-mingle")
        (shop.press.si("fold", until="finish") | shop.press.si("next")).delay()
        shop.press.apply_async(["iron", 0, "finish"], link=shop.press.si("callback"))
        shop.app.tasks["jam"].delay(until="finish")
        for name in ("fold", "iron", "jam"):
            shop.wait_for_runs(name)
        if fault == "frozen":
            link.flowing.clear()
        else:
            distant[2].kill()
        (tmp_path / "finish").touch()
        time.sleep(5)  # the outage
        if fault == "frozen":
            link.flowing.set()
        else:
            distant[2].start(PATIENCE)
        shop.wait_for_runs("jam", 3)
        shop.wait_for_runs("next")
        shop.wait_for_runs("callback")
        shop.wait_until_done(admin)
        assert sorted(name for name, _ in shop.diary()) == ["callback", "fold", "iron", "jam", "jam", "jam", "next"]
        assert "OperationalError" not in shop.said("first")
        assert "Unavailable" not in shop.said("first")


def test_a_tasks_send_outlasts_its_clients_timeout(servers, link, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("zbroker.celery.namespace._TASK_TIMEOUT_S", 1.0)
    monkeypatch.setattr("zbroker.celery.namespace.is_in_task", lambda: True)
    with Shop(servers, tmp_path, {"delivery_timeout": 1}) as shop, shop.app.connection() as connection:
        namespace = connection.transport._namespace
        topics = namespace.topics("late")
        make = partial(namespace.process.make_queue, topics)
        make()
        link.flowing.clear()
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(namespace.process.send, topics[0], b"next", make)
            try:
                wait_for(lambda: "goes on waiting" in caplog.text or sending.done(), PATIENCE)
            finally:
                link.flowing.set()
            sending.result(PATIENCE)


def test_events_in_an_outage_neither_wait_nor_pile_up(servers, link, tmp_path, caplog):
    with Shop(servers, tmp_path, {"delivery_timeout": PATIENCE}) as shop, shop.app.connection() as connection:
        dispatcher = shop.app.events.Dispatcher(connection)
        dispatcher.send("worker-online")
        connection.transport._namespace.process.flush()
        link.flowing.clear()
        for _ in range(BUFFER_BYTES // 2**20 + 2):
            dispatcher.send("task-received", args="x" * 2**20)
        assert caplog.text.count("-events are dropped") == 1
        assert not dispatcher._outbound_buffer
        link.flowing.set()
        connection.transport._namespace.process._hasty_producer.close(0)


def test_a_tasks_first_event_does_not_wait_out_an_outage(servers, link, tmp_path, caplog, monkeypatch):
    with Shop(servers, tmp_path, {"delivery_timeout": 3}) as shop, shop.app.connection() as connection:
        monkeypatch.setattr("zbroker.celery.namespace.is_in_task", lambda: True)
        monkeypatch.setattr("zbroker.celery.transport.is_in_task", lambda: True)
        link.flowing.clear()
        shop.app.events.Dispatcher(connection).send("task-progress")
        assert "-events are dropped" in caplog.text
        link.flowing.set()


@pytest.mark.timed
@pytest.mark.parametrize("has_sent", [False, True])
def test_a_send_fails_within_delivery_timeout(servers, link, tmp_path, has_sent):
    with Shop(f"{servers},{servers}", tmp_path, {"delivery_timeout": 1.5}, result_backend="rpc://") as shop:
        if has_sent:
            with Admin(servers, PATIENCE) as admin:  # a send that has to make its queue takes over a second
                admin.create_topic(shop.queue)
                admin.declare_queue(shop.queue, shop.queue)
            shop.press.delay("first")
        link.flowing.clear()
        for _ in range(2):
            began = time.monotonic()
            with pytest.raises(OperationalError):
                shop.press.delay("lost")
            assert time.monotonic() - began < 2.5
