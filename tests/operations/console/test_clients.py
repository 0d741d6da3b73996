"""What nodes remember of their clients, and how the console joins it. No node is needed."""

import pytest

from zbroker.core.broker.client_activity import MISS_KEPT_MS, MISSES_MAX, WRITES_MAX, ClientActivity
from zbroker.operations.console.users import describe_clients
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.loaded_history import AGE_MS, ERASING, LOADED, is_sign_of_life
from zbroker.protocol.messages import Client, ClientWrites, Hello, Produce, Slowed, StatusReply, User
from zbroker.shared.security.rights import ADMIN


def test_a_user_with_ever_new_clients_displaces_only_its_own():
    connected = {b"oven": "10.0.0.7"}
    activity = ClientActivity(lambda: connected)
    activity.on_first_request(b"oven", "oven", Produce())
    activity.on_write(b"oven", "ovens", 1, 5)
    for number in range(2 * WRITES_MAX):
        connected = {(route := b"%d" % number): "10.0.0.9"}
        activity.on_first_request(route, "busy", Hello(client_id=f"{number}{'x' * 999}"))
        activity.on_write(route, "noise", 1, 10)
    found = activity.describe(ADMIN, 25)
    assert (len(found), max(len(one.name) for one in found), len(activity.known) < 200) == (WRITES_MAX, 100, True)
    assert sum(one.connections for one in found) == 1
    assert activity.describe(User(name="oven"), 25) == [
        Client(user="oven", address="10.0.0.7", wrote_ago=20, topic="ovens")
    ]


def test_a_clients_records_are_counted_for_each_topic_also_across_its_connections():
    activity = ClientActivity(lambda: {b"first": "10.0.0.7", b"second": "10.0.0.7"})
    for now, (route, topic, records) in enumerate([(b"first", "a", 3), (b"first", "b", 1), (b"second", "a", 4)]):
        activity.on_first_request(route, "oven", Hello(client_id="oven-1"))
        activity.on_write(route, topic, records, now)
        (found,) = activity.describe(ADMIN, 10, with_writes=True)
    assert (found.topic, found.wrote_ago, found.writes) == ("a", 8, [ClientWrites("b", 1, 9), ClientWrites("a", 7, 8)])


@pytest.mark.parametrize(
    ("attributes", "age", "wrote_ago"),
    [(0, 2 * AGE_MS, 1), (LOADED, 0, 1), (LOADED, 2 * AGE_MS, 9), (ERASING, 0, 9)],
)
def test_loaded_history_and_erasures_count_as_records_but_end_no_silence(attributes, age, wrote_ago):
    now = 10 * AGE_MS
    batch = encode_batch(
        [(0, b"k", None, ())], base_timestamp=now - age, max_timestamp=now - age, attributes=attributes
    )
    activity = ClientActivity(lambda: {b"oven": "10.0.0.7"})
    activity.on_first_request(b"oven", "oven", Produce())
    activity.on_write(b"oven", "ovens", 1, 1)
    activity.describe(ADMIN, 2)
    activity.on_write(b"oven", "ovens", 1, 9, is_sign_of_life(batch, now))
    (found,) = activity.describe(ADMIN, 10, with_writes=True)
    assert (found.wrote_ago, found.writes) == (wrote_ago, [ClientWrites("ovens", 2, 1)])


def test_a_connection_with_ever_new_topics_takes_bounded_memory_although_nobody_asks():
    activity = ClientActivity(lambda: {b"busy": "10.0.0.9"})
    activity.on_first_request(b"busy", "busy", Produce())
    for number in range(2 * WRITES_MAX + 1):
        activity.on_write(b"busy", f"topic-{number}", 1, number)
    assert len(activity._unfiled) <= WRITES_MAX
    assert len(activity.describe(ADMIN, 0, with_writes=True)[0].writes) == WRITES_MAX


def test_many_users_lose_their_oldest_topics_evenly():
    routes = {b"%d" % number: "10.0.0.9" for number in range(WRITES_MAX // 2)}
    activity = ClientActivity(lambda: routes)
    for route in routes:
        activity.on_first_request(route, route.decode(), Produce())
        for now, topic in enumerate("abc"):
            activity.on_write(route, topic, 1, now)
    found = activity.describe(ADMIN, 5, with_writes=True)
    assert [[one.topic for one in client.writes] for client in found] == [["b", "c"]] * len(routes)


def test_the_latest_write_on_any_node_counts_and_silent_nodes_are_named():
    def status(ago, topic, connections):
        client = Client(user="oven", address="10.0.0.7", connections=connections, wrote_ago=ago, topic=topic)
        return StatusReply(client_list=[client], slowed=[Slowed(user="oven", direction="write", ago=ago)])

    statuses = {"a": status(9000, "old", 1), "b": status(500, "new", 0), "dead": None}
    found = describe_clients(statuses, [User(name="oven", write=("new",), rate=1 << 20)])
    assert [(one["nodes"], one["wrote_ago"], one["topic"]) for one in found["clients"]] == [(["a"], 0.5, "new")]
    assert found["users"] == [
        {
            "name": "oven",
            "connected": 1,
            "wrote_ago": 0.5,
            "topic": "new",
            "rights": ["write new"],
            "writes": True,
            "rate": "1MiB/s",
            "slowed": [{"direction": "write", "ago": 0.5}],
        }
    ]
    assert found["silent_nodes"] == ["dead"]


def test_a_node_remembers_the_latest_topics_that_a_client_has_not_found():
    activity = ClientActivity(lambda: {b"oven": "10.0.0.7"})
    activity.on_first_request(b"oven", "oven", Produce())
    activity.on_missing_topics(b"oven", map(str, range(2 * MISSES_MAX)), 0)
    activity.on_missing_topics(b"oven", ["ovens"], 10)

    def missing(now):
        return activity.describe(ADMIN, now, with_writes=True)[0].missing_topics

    assert (len(missing(10)), missing(MISS_KEPT_MS), missing(MISS_KEPT_MS + 10)) == (MISSES_MAX, ["ovens"], [])
