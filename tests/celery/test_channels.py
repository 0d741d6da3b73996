"""The transport as Kombu uses it, in this process. One node serves all tests."""

from __future__ import annotations

import threading
import uuid
from datetime import UTC, datetime, timedelta

import celery.exceptions
import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue, binding
from support.celery_shop import Shop
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.celery.failures import NoRoute
from zbroker.shared.celery_layout import SETTINGS
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("celery") / "node", topics={"fsync": "never"}) as node:
        yield node.servers


@pytest.fixture(scope="module")
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def namespace():
    return f"shop{uuid.uuid4().hex[:8]}"


@pytest.fixture
def connection(servers, namespace):
    with Connection(f"zbroker://{servers}/{namespace}") as connection:
        yield connection


def send(connection, queue, body, **options):
    connection.Producer().publish(body, routing_key=queue.name, declare=[queue], **options)


def receive(connection, queues, count, prefetch=1):
    """Returns so many messages. All but the last are acknowledged."""
    found = []
    with connection.Consumer(queues, on_message=found.append, prefetch_count=prefetch):
        while len(found) < count:
            if found:
                found[-1].ack()
            connection.drain_events(timeout=PATIENCE)
    return found


def test_higher_priorities_run_first_even_if_only_the_sender_declares_them(servers, namespace, connection):
    for priority in (0, 2, 9, 1):
        send(connection, Queue("work", max_priority=3), priority, priority=priority)
    send(connection, Queue("work.p3"), "another queue's")
    with Connection(f"zbroker://{servers}/{namespace}", transport_options={"delivery_timeout": 60}) as other:
        assert [message.payload for message in receive(other, [Queue("work")], 4)] == [9, 2, 1, 0]


def test_a_sender_that_does_not_know_the_highest_priority_uses_the_clusters(servers, admin, namespace, connection):
    def ends():
        names = sorted(topic.name for topic in admin.topics() if topic.name.startswith(namespace))
        return {name.removeprefix(namespace): sum(admin.offsets(name).values()) for name in names}

    Queue("work", max_priority=2)(connection.default_channel).declare()
    with Connection(f"zbroker://{servers}/{namespace}", transport_options={"delivery_timeout": 60}) as other:
        for priority in (0, 1, 2, 9):
            send(other, Queue("work"), priority, priority=priority)
        send(other, Queue("plain"), 5, priority=5)
        assert ends() == {".plain": 1, ".work": 1, ".work.p1": 1, ".work.p2": 2}
        admin.delete_topic(f"{namespace}.work.p2")
        send(other, Queue("work"), 9, priority=9)
        assert ends() == {".plain": 1, ".work": 1, ".work.p1": 2}


def test_a_new_queue_gets_20_attempts_and_an_existing_one_keeps_its_own(admin, namespace, connection):
    send(connection, Queue("work"), 1)
    assert admin.describe_queue(f"{namespace}.work").settings["attempts"] == 20
    admin.declare_queue(f"{namespace}.work", attempts=3)
    send(connection, Queue("work", max_priority=1), 2)
    receive(connection, [Queue("work")], 2)
    assert admin.describe_queue(f"{namespace}.work").settings["attempts"] == 3


def test_a_surplus_goes_back_and_closing_releases_the_rest_without_an_attempt(admin, namespace, connection):
    def leased():
        return sum(admin.describe_queue(f"{namespace}.{queue.name}").leased for queue in queues)

    def has_leased(count):
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.01)
        return leased() == count

    queues, found = [Queue("a"), Queue("b")], []
    for queue in queues:
        send(connection, queue, queue.name)
    with connection.channel() as channel:
        with connection.Consumer(queues, channel, on_message=found.append, prefetch_count=1):
            connection.drain_events(timeout=PATIENCE)
            wait_for(lambda: leased() == 2, PATIENCE)
            wait_for(lambda: has_leased(1), PATIENCE)
        assert leased() == 1
    assert leased() == 0
    assert [message.delivery_info["redelivered"] for message in receive(connection, queues, 2)] == [False, False]


@pytest.mark.parametrize("value", [b"\xff", b"[]", b'{"properties": 1}', None])
def test_a_foreign_record_is_dead_and_stops_nothing(servers, admin, namespace, connection, value):
    Queue("work")(connection.default_channel).declare()
    with Producer(servers) as producer:
        producer.send(f"{namespace}.work", value).result()
    send(connection, Queue("work"), "fine")
    assert receive(connection, [Queue("work")], 1, prefetch=2)[0].payload == "fine"
    (dead,) = wait_for(lambda: admin.jobs(f"{namespace}.work", "dead"), PATIENCE)
    assert "not a Celery message" in dead.error


def test_a_purge_drops_waiting_and_delayed_tasks_without_a_finding(servers, admin, tmp_path):
    with Shop(servers, tmp_path) as shop:
        shop.press.delay("now")
        shop.press.apply_async(("later",), eta=datetime(9999, 1, 1, tzinfo=UTC))
        assert shop.app.control.purge() == 2
        queue = admin.describe_queue(shop.queue)
        assert (queue.waiting, queue.delayed, queue.lost) == (0, 0, 0)


def test_an_eta_without_a_zone_is_utc_and_waits_in_the_cluster(servers, admin, tmp_path):
    tomorrow = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    with Shop(servers, tmp_path, timezone="Asia/Tokyo") as shop, shop.app.connection() as connection:
        shop.press.apply_async(("later",), eta=tomorrow.replace(tzinfo=None))
        shop.press.delay("now")
        assert receive(connection, [Queue("celery")], 1)[0].payload[0] == ["now"]
        assert [job.due for job in admin.jobs(shop.queue, "delayed")] == [tomorrow.timestamp() * 1000]


def test_erased_tasks_count_as_discarded_and_never_run(servers, admin, tmp_path):
    with Shop(servers, tmp_path) as shop:
        shop.press.delay("erased")
        shop.press.apply_async(("erased",), eta=datetime(9999, 1, 1, tzinfo=UTC))
        (topic,) = admin.describe_queue(shop.queue).topics
        admin.erase_records(topic, since=0)
        shop.press.delay("later")
        queue = admin.describe_queue(shop.queue)
        assert (queue.waiting, queue.delayed, queue.lost) == (1, 0, 0)
        with shop.app.connection() as connection:
            (message,) = receive(connection, [Queue("celery")], 1)
            assert message.payload[0] == ["later"]


def test_a_task_without_a_route_raises(servers, tmp_path):
    with Shop(servers, tmp_path) as shop, pytest.raises(NoRoute, match="pass `queue=`"):
        shop.app.send_task("press", exchange="nowhere", routing_key="lost")


@pytest.mark.parametrize("kind", ["topic", "fanout"])
@pytest.mark.parametrize("route", [{"queue": "a"}, {"exchange": "feeds"}], ids=["by its queue", "as a retry"])
def test_a_task_reaches_each_of_the_apps_queues_that_is_bound(servers, admin, namespace, kind, route):
    exchange = Exchange("feeds", kind)
    queues = [Queue("a", exchange, "feed.#"), Queue("b", bindings=[binding(exchange, "#")]), Queue("c")]
    with (
        Celery(broker=f"zbroker://{servers}/{namespace}", task_queues=queues, set_as_current=False) as app,
        Celery(broker="memory://", task_queues=[Queue("foreign", exchange, "#")], set_as_current=False) as other,
    ):
        assert other.amqp.queues
        app.send_task("import", routing_key="feed.import", **route)
    names = [topic.name for topic in admin.topics() if topic.name.startswith(namespace)]
    filled = [name.removeprefix(namespace) for name in names if any(admin.offsets(name).values())]
    assert filled == [".a", ".b"]


def test_a_task_for_a_temporary_queue_is_refused_since_every_worker_would_run_it(servers, namespace):
    queues = [Queue("work", auto_delete=True)]
    app = Celery(broker=f"zbroker://{servers}/{namespace}", task_queues=queues, set_as_current=False)
    with app, pytest.raises(NoRoute, match="auto_delete"):
        app.send_task("press", queue="work")


def test_a_temporary_queue_gets_what_matches_and_then_its_reader_ends(namespace, connection):
    def readers():
        return [thread for thread in threading.enumerate() if thread.name.startswith(f"zbroker-{namespace}")]

    exchange = Exchange("news", "topic")
    queue = Queue("mine", exchange, "task.*", exclusive=True)
    connection.Producer().publish("early", exchange=exchange, routing_key="task.sent", declare=[exchange])
    connection.transport._namespace.process.flush()
    queue(connection.default_channel).declare()
    for routing_key in ("worker.online", "task.sent"):
        connection.Producer().publish(routing_key, exchange=exchange, routing_key=routing_key)
    assert readers()
    assert receive(connection, [queue], 1)[0].payload == "task.sent"
    wait_for(lambda: not readers(), PATIENCE)


def test_a_requeued_result_comes_again(connection):
    queue = Queue("results", auto_delete=True)(connection.default_channel)
    send(connection, queue, "started")
    wait_for(queue.get, PATIENCE).requeue()
    assert queue.get().payload == "started"


def test_a_sender_makes_a_deleted_topic_again(admin, namespace, connection):
    send(connection, Queue("work"), "deleted")
    admin.delete_topic(f"{namespace}.work")
    send(connection, Queue("work"), "kept")
    assert admin.describe_queue(f"{namespace}.work").waiting == 1


def test_waiting_for_a_result_that_was_not_asked_for_makes_no_queue(servers, admin, tmp_path):
    with Shop(servers, tmp_path, result_backend="rpc://") as shop:
        with pytest.raises(celery.exceptions.TimeoutError):
            shop.app.AsyncResult("foreign").get(0.01)
        (topic,) = [topic for topic in admin.topics() if topic.name.startswith(shop.namespace)]
        assert topic.name == f"{shop.namespace}-replies"
        assert {name: topic.settings[name] for name in SETTINGS} == SETTINGS
