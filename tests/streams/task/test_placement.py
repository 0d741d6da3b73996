"""Keys in other partitions than zbroker's hash names, and tables that must be whole before a lookup."""

import pytest
from streams.apps import committed, values

from zbroker.client.producer.partitioner import partition_of
from zbroker.streams import App, AppFailed, count, tumbling
from zbroker.streams.task.placement import SEARCH_INTERVAL

KEYS = [f"u{number}" for number in range(40)]


def elsewhere(key, partitions=4):
    """The partition that another client's hash gives a key."""
    return sum(key.encode()) % partitions


def counting(route=lambda stream: stream, **options):
    app = App("app")
    route(app.stream("in")).aggregate(n=count()).to("out")
    return app.simulate(**options)


def shop(route, *, broadcast=False, partitions=4):
    app = App("app")
    users = app.table("users", broadcast=broadcast)
    route(app.stream("orders")).join(users, how="left").map(lambda pair: pair.right).to("out")
    return app.simulate(partitions=partitions)


def by_user(stream):
    return stream.key("user")


def order_for_all(test):
    for number, key in enumerate(KEYS):
        test.send("users", number, key, partition=elsewhere(key), run=False)
    for key in KEYS:
        test.send("orders", {"user": key}, key, run=False)


@pytest.mark.parametrize("route", [by_user, lambda stream: stream], ids=["through key", "directly"])
def test_a_table_of_another_hash_stops_the_app_with_the_way_out(route):
    test = shop(route)
    order_for_all(test)
    with pytest.raises(AppFailed, match=r'key b.u\d+. .*add broadcast=True to app.table\("users"\).*--afresh'):
        test.run()


@pytest.mark.parametrize("orders", [1, 3])
def test_a_broadcast_table_has_all_keys_and_needs_no_shuffle(orders):
    test = shop(by_user, broadcast=True, partitions={"users": 4, "orders": orders})
    order_for_all(test)
    assert {one.key: one.value for one in test.read("out")} == {key: number for number, key in enumerate(KEYS)}
    assert [len(logs) for name, logs in test.broker.logs.items() if name.startswith("_streams")] == [orders]


def test_a_broadcast_table_and_its_stream_may_grow_and_the_last_value_counts():
    test = shop(by_user, broadcast=True, partitions=2)
    test.send("users", 1, "ann", partition=1, run=False)
    test.host.seconds += 1
    for topic in ("users", "orders"):
        test.broker.alter_topic(topic, partitions=3)
    test.send("users", 2, "ann", partition=0, run=False)
    for partition in range(3):
        test.send("orders", {"user": "ann"}, partition=partition, run=False)
    assert values(test) == [2, 2, 2]
    assert dict(test.state("users")) == {"ann": 2}


def test_state_behind_a_broadcast_join_gets_its_keys():
    app = App("app")
    app.stream("orders").key("user").join(app.table("users", broadcast=True)).aggregate(n=count()).to("out")
    test = app.simulate(partitions=3)
    test.send("users", 1, "ann")
    for partition in range(3):
        test.send("orders", {"user": "ann"}, partition=partition)
    assert values(test)[-1] == {"n": 3}


def send_as_to_a_topic_that_has_grown(test):
    for partitions in (2, 3):
        for key in KEYS:
            test.send("in", 1, key, partition=partition_of(key.encode(), partitions), run=False)


def test_a_topic_that_has_grown_stops_a_count():
    test = counting(partitions=3)
    send_as_to_a_topic_that_has_grown(test)
    with pytest.raises(AppFailed, match=r'also to task \d.*add .key\(\) after app.stream\("in"\)'):
        test.run()


def test_key_without_an_argument_brings_the_records_of_a_key_together():
    test = counting(lambda stream: stream.key(), partitions=3)
    send_as_to_a_topic_that_has_grown(test)
    assert {one.key: one.value["n"] for one in test.read("out")} == dict.fromkeys(KEYS, 2)


@pytest.mark.slow
def test_producers_that_agree_on_another_hash_are_right():
    test = counting(partitions=4)
    for key in KEYS * 2:
        test.send("in", 1, key, partition=elsewhere(key))
    test.advance("1m")
    test.finish()
    assert ({one.key: one.value["n"] for one in test.read("out")}, test.warnings) == (dict.fromkeys(KEYS, 2), [])


@pytest.mark.parametrize("crash", [False, True])
def test_a_key_that_comes_to_its_home_later_is_noticed(crash):
    test, home = counting(partitions=4), partition_of(b"ann", 4)
    test.send("in", 1, "ann", partition=(home + 1) % 4)
    if crash:
        test.crash()
        test.run()
    test.send("in", 1, "ann")
    with pytest.raises(AppFailed, match=f"key b'ann' .* through in/{home}"):
        test.advance(f"{SEARCH_INTERVAL + 1:.0f}s")


def test_records_that_reach_no_state_may_be_anywhere():
    test = counting(lambda stream: stream.filter(bool), partitions=4)
    for partition in range(4):
        test.send("in", 0, "heartbeat", partition=partition)
    test.send("in", 1, "ann")
    assert values(test) == [{"n": 1}]


def test_a_join_of_streams_with_different_hashes_stops():
    app = App("app")
    app.stream("a").join(app.stream("b"), within="1m").to("out")
    test = app.simulate(partitions=4)
    for key in KEYS:
        test.send("a", 1, key, run=False)
        test.send("b", 2, key, partition=elsewhere(key), run=False)
    with pytest.raises(AppFailed, match="through a/"):
        test.finish()


# Tables that the app fills ---


def self_filled(hops=1, **options):
    app = App("app", **options)
    app.stream("orders").join(app.table("table-0"), how="left").map(lambda pair: pair.right).to("out")
    for hop in range(hops - 1):
        app.stream(f"table-{hop + 1}").to(f"table-{hop}")
    app.stream("users").filter(lambda user: user["id"]).key("id").map(lambda user: user["n"]).to(f"table-{hops - 1}")
    return app.simulate(partitions=2)


@pytest.mark.parametrize("guarantee", ["exactly_once", "at_least_once"])
@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize("running", [False, True])
def test_a_table_that_the_app_fills_is_waited_for(running, hops, guarantee):
    test = self_filled(hops, guarantee=guarantee)
    if running:
        test.run()
    for number, key in enumerate([*KEYS, None]):
        test.send("users", {"id": key, "n": number}, run=False)
    for key in KEYS:
        test.send("orders", 1, key, run=False)
    assert {one.key: one.value for one in test.read("out")} == {key: number for number, key in enumerate(KEYS)}


@pytest.mark.slow
def test_a_task_says_that_it_waits_for_the_pipeline_of_its_table():
    test = self_filled()
    test.run()
    test.manager.assign({task for task in test.manager.tasks if "table-0.key1" not in task[0]})
    test.send("users", {"id": "ann", "n": 7})
    test.send("orders", 1, "ann")
    test.advance("5s")
    waiting = committed(test, partition_of(b"ann", 2)).waiting
    assert (values(test), waiting) == ([], "pipeline table-0 to fill the table")
    test.crash()
    assert values(test) == [7]


def test_pipelines_that_fill_each_others_tables_do_not_wait_for_ever():
    app = App("app")
    for own, other in ("ab", "ba"):
        app.stream("in").join(app.table(other), how="left").map(lambda pair: pair.left).to(own)
    test = app.simulate()
    test.send("in", 1, "k")
    test.send("in", 2, "k")
    assert values(test, "a") == values(test, "b") == [1, 2]


def test_a_window_behind_the_apps_own_table_is_not_warned_of():
    app = App("app")
    app.stream("users").to("table")
    app.stream("in").join(app.table("table")).window(tumbling("1s")).aggregate(n=count()).to("out")
    assert app.simulate().warnings == []
