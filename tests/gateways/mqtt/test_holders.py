"""A limit that all clients share hits whoever holds most, and a finding names that holder before."""

from __future__ import annotations

import random
from collections import Counter

import msgspec
import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import PUBACK, Will

from zbroker.gateways.mqtt.holdings import Holdings, RankedHoldings
from zbroker.gateways.mqtt.snapshot import FORMAT

QUOTA_EXCEEDED = 0x97
BAD, GOOD, THIRD = "10.0.1.66", "10.0.1.7", "10.0.1.8"
RETAIN = (("mqtt.retain", b"1"),)


def sessions(rig):
    """Returns the client ids that the table has."""
    rig.run(1.1)
    return sorted(key.split(b"/", 2)[2].decode() for key in rig.cluster.table() if key.startswith(b"session/"))


def retained(rig, **login):
    client = rig.connect(host="10.0.1.99", **login)
    client.subscribe("#")
    found = {message.topic: message.payload for message in client.messages()}
    client.disconnect()
    return found


def leave(rig, client_id, host, topic_filter=None, **options):
    """Leaves an absent session."""
    client = rig.connect(client_id, host=host, persistent=True, **options)
    if topic_filter:
        client.subscribe(topic_filter)
    client.disconnect()


def findings(rig):
    return {one.limit: one.clause for one in rig.servers["n1"].server.report().crowdings}


# The ledger ---


@pytest.mark.parametrize("seed", range(3))
def test_the_largest_holder_is_that_of_a_plain_count(seed):
    rng = random.Random(seed)
    holdings, plain = Holdings(), Counter()
    for _ in range(600):
        holder = tuple(rng.choice("abcd") for _ in range(3))
        amount = rng.choice([rng.randint(1, 9), -plain[holder], -min(1, plain[holder])])
        holdings.add(holder, amount)
        plain.update({holder[:depth]: amount for depth in range(4)})
        largest = holdings.largest()
        assert (holdings.total, len(largest)) == (plain[()], 3 if plain[()] else 0)
        for depth in range(len(largest)):
            assert holdings.of(largest[: depth + 1]) == max(plain[(*largest[:depth], name)] for name in "abcd")


def test_the_median_client_is_that_of_a_plain_list_and_nothing_is_kept_of_former_clients():
    rng = random.Random(0)
    holdings, plain = RankedHoldings(), Counter()
    for _ in range(300):
        holder = ("u", rng.choice("ab"), rng.choice("abcdefgh"))
        amount = rng.choice([rng.randint(1, 9), rng.randint(1, 3), -plain[holder]])
        holdings.add(holder, amount)
        plain[holder] += amount
        if holdings.total:
            units = sorted(plain[one] for one in plain.elements() if one[:2] == holdings.largest()[:2])
            assert plain[holdings.median()] == units[len(units) // 2]
    for holder, amount in plain.items():
        holdings.add(holder, -amount)
    assert holdings._clients == {}


def test_no_client_host_or_user_takes_the_reserve_of_its_neighbours():
    holdings = Holdings()

    def fill(holders):
        for holder in holders:
            while holdings.admits(holder, 1, 3000):
                holdings.add(holder, 1)
        return holdings.total

    assert fill([("u", "h", "c")]) == 3000
    assert fill(("u", "h", str(number)) for number in range(500)) == 3100
    assert fill(("u", str(number), "c") for number in range(500)) == 3200
    assert fill([("v", "h", "c")]) < 3225
    assert fill((str(number), "h", "c") for number in range(500)) == 3300


# Sessions ---


@pytest.mark.parametrize("restarts", [False, True])
def test_the_largest_host_loses_its_oldest_sessions_and_those_with_messages_last(new_rig, restarts):
    rig = new_rig(saved_sessions=6)
    leave(rig, "sleeper", GOOD)
    leave(rig, "z-waits", BAD, "a")
    for name in ("y", "x", "w", "v"):
        leave(rig, name, BAD)
    rig.produce("a", b"1")
    if restarts:
        rig.run(1.1)
        rig.restart()
    leave(rig, "new", GOOD)
    assert sessions(rig) == ["new", "sleeper", "v", "w", "x", "z-waits"]
    for name in "123":
        rig.connect(name, host=BAD, persistent=True)
    assert sessions(rig) == ["1", "2", "3", "new", "sleeper", "z-waits"]
    assert rig.counts("dropped_messages_total").get("given_up", 0) == 0
    rig.connect("4", host=BAD, persistent=True)
    assert (rig.counts("given_up_total"), rig.counts("dropped_messages_total")) == ({"session": 5}, {"given_up": 1})
    assert "'y' of user anonymous is given up: the server has its limit of 6 saved sessions, and user anon" in rig.log
    assert f"at {BAD} holds most; waiting messages: 1" in rig.log


def test_the_largest_user_loses_sessions_although_another_has_the_largest_host(new_rig):
    rig = new_rig(users=[user("fleet"), user("office")], saved_sessions=5)
    for name in "ab":
        leave(rig, name, GOOD, user="office")
    for number in range(6):
        leave(rig, f"fleet{number}", f"10.0.2.{number}", user="fleet")
    assert sessions(rig)[:2] == ["a", "b"]
    assert len(sessions(rig)) == 5


def test_a_holder_whose_sessions_are_all_connected_is_refused_and_others_lose_nothing(new_rig):
    rig = new_rig(saved_sessions=20)
    leave(rig, "sleeper", GOOD)
    hoard = [rig.connect(f"b{number}", host=BAD, persistent=True) for number in range(19)]
    rig.connect("more", host=BAD, persistent=True, reason=QUOTA_EXCEEDED)
    rig.connect("new", host=THIRD, persistent=True)
    assert "sleeper" in sessions(rig)
    assert not any(client.is_closed for client in hoard)


def test_a_device_with_a_new_address_each_time_locks_nobody_out(new_rig):
    rig = new_rig(saved_sessions=5)
    for name in "ab":
        rig.connect(name, host=GOOD, persistent=True)
    for number in range(6):
        leave(rig, f"roams{number}", f"10.0.2.{number}")
    rig.connect("new", host=THIRD, persistent=True)
    assert len(sessions(rig)) == 5


def test_shared_subscriptions_take_no_places_of_sessions(new_rig):
    rig = new_rig(saved_sessions=3)
    hoarder = rig.connect("hoarder", host=BAD, persistent=True)
    hoarder.send(packets.subscribe({f"$share/{number}/a": 1 for number in range(9)}))
    rig.connect("new", host=GOOD, persistent=True)


def test_the_delayed_will_of_a_session_that_is_given_up_is_published_and_frees_its_key(new_rig):
    rig = new_rig(saved_sessions=1)
    rig.connect("old", persistent=True, will=Will("w", properties={packets.WILL_DELAY: 9999})).drop()
    assert rig.values() == []
    rig.connect("new", persistent=True)
    assert (sessions(rig), rig.values()) == (["new"], [b"gone"])


def test_at_the_limit_of_bytes_the_largest_absent_session_goes(new_rig):
    rig = new_rig(saved_bytes=100_000)
    leave(rig, "neighbour", BAD)
    for letter, size in (("a", 50_000), ("b", 45_000)):
        leave(rig, letter * size, BAD)
    rig.connect("new", host=GOOD, will=Will("w", b"x" * 20_000))
    assert [name[:9] for name in sessions(rig)] == ["b" * 9, "neighbour", "new"]


def test_long_client_ids_that_differ_only_at_their_ends_are_given_up_one_by_one(new_rig):
    rig = new_rig(saved_bytes=100_000)
    for number in range(4):
        leave(rig, f"{'x' * 24_000}{number}", BAD)
    rig.connect("new", host=GOOD, will=Will("w", b"x" * 40_000))
    assert [name[-1] for name in sessions(rig)] == ["w", "2", "3"]


def test_small_absent_sessions_do_not_go_for_the_large_connected_ones_of_their_host(new_rig):
    rig = new_rig(saved_bytes=100_000)
    leave(rig, "neighbour", BAD)
    will = Will("w", b"x" * 20_000)
    burst = [rig.open(host=BAD) for _ in range(9)]
    for number, client in enumerate(burst):
        client.socket.write(packets.connect(f"c{number}", will=will))
    assert sessions(rig) == ["c0", "c1", "c2", "c3", "c4", "neighbour"]
    rig.connect("new", host=GOOD, will=Will("w", b"x" * 3000))


# Retained messages ---


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("place", [("plug", BAD), ("meter", GOOD), ("meter", BAD)], ids=["user", "host", "client"])
def test_a_new_retained_message_takes_the_place_of_one_of_the_largest_holder(new_rig, place, restarts):
    rig = new_rig(users=[user("meter"), user("plug")], retained_messages=6)
    rig.connect("plug", user=place[0], host=place[1]).publish("t/x/a", "old", retain=True)
    meter = rig.connect("meter", user="meter", host=BAD)
    for number in range(8):
        meter.publish(f"t/x/{number}", "1", retain=True)
    if restarts:
        rig.restart(in_order=True)
    rig.connect("plug", user=place[0], host=place[1]).publish("t/x/b", "new", retain=True)
    assert rig.counts("given_up_total") == {"retained": 1}
    assert f"'t/x/4' is given up: there are 6 retained messages, and client 'meter' of user meter at {BAD}" in rig.log
    rig.restart(in_order=True)
    assert list(retained(rig, user="plug")) == ["t/x/0", "t/x/1", "t/x/2", "t/x/3", "t/x/a", "t/x/b"]


@pytest.mark.parametrize("per_call", [1, 2])
@pytest.mark.parametrize("has_ids", [False, True], ids=["no id", "new ids"])
@pytest.mark.parametrize("limits", [{"retained_messages": 30}, {"retained_bytes": 4000}], ids=["count", "bytes"])
def test_a_job_with_ever_new_client_ids_takes_nothing_from_a_larger_client_of_its_host(
    new_rig, limits, has_ids, per_call
):
    rig = new_rig(**limits)

    def call(client_id, topics, payload):
        client = rig.connect(client_id, host=BAD)
        for topic in topics:
            client.publish(topic, payload, retain=True)
        client.disconnect()

    def run_job(numbers):
        for number in numbers:
            topics = [f"camera/{number}/{part}" for part in range(per_call)]
            call(f"auto-{number}" if has_ids else "", topics, "x" * (100 + number % 7))

    configs = [f"config/{number}" for number in range(9)]
    call("gateway", configs[:6], "1")
    run_job(range(30))
    rig.restart(in_order=True)
    call("gateway", configs[6:], "1")
    run_job(range(30, 40))
    assert set(configs) < set(retained(rig))
    assert f", and user anonymous at {BAD} holds most" in rig.log
    assert "gateway" not in rig.log
    assert len(rig.warnings) <= 4
    (clause,) = findings(rig).values()
    assert f"from user anonymous at {BAD}, such as 'camera/" in clause


def test_several_faulty_clients_take_nothing_from_a_smaller_client_of_their_host(new_rig):
    rig = new_rig(retained_messages=20)
    meters = {name: rig.connect(name, host=BAD) for name in "abc"}
    for number in range(20):
        for name, meter in meters.items():
            meter.publish(f"{name}/{number}", "1", retain=True)
        if number in (0, 10):
            rig.connect("plug", host=BAD).publish(f"plug/{number}", "on", retain=True)
    assert {"plug/0", "plug/10"} < set(retained(rig))


def test_a_retained_will_belongs_to_its_client(new_rig):
    rig = new_rig(retained_messages=4)
    for number in range(3):
        rig.connect(f"c{number}", host=BAD, will=Will(f"{number}/state", retain=True)).drop()
    assert f"3 are from user anonymous at {BAD}, such as " in findings(rig)["retained messages"]


@pytest.mark.parametrize("filler_count", [1, 20])
def test_an_update_is_retained_even_if_it_makes_its_publisher_the_largest(new_rig, filler_count):
    rig = new_rig(retained_bytes=10_000)
    camera = rig.connect("camera", host=GOOD)
    camera.publish("image", "x" * 2000, retain=True)
    for number in range(filler_count):
        rig.connect(host=f"10.0.2.{number}").publish(f"fill/{number}", "x" * (6000 // filler_count), retain=True)
    camera.publish("image", "y" * 7000, retain=True)
    found = retained(rig)
    assert found["image"] == b"y" * 7000
    assert sum(map(len, found.values())) < 10_000


def test_an_earlier_versions_table_opens_whole_and_its_first_levels_stand_for_holders(new_rig):
    rig = new_rig(retained_messages=6, saved_sessions=3)
    rig.servers["n1"].kill()
    message = msgspec.msgpack.encode({"format": 1, "timestamp": 1, "payload": b"1"})
    session = msgspec.msgpack.encode({"format": 1, "expiry": 9999, "token": b"t"})
    topics = ["lamp/state", *(f"meter/{number}" for number in range(5))]
    rig.cluster.produce("_mqtt", [(f"retained/{topic}".encode(), message, ()) for topic in topics])
    rig.cluster.produce("_mqtt", [(b"session/anonymous/%d" % number, session, ()) for number in range(3)])
    rig.start()
    assert (list(retained(rig)), sessions(rig)) == (topics, ["0", "1", "2"])
    assert "5 are from unknown publishers under 'meter'" in findings(rig)["retained messages"]
    rig.connect("plug", host=GOOD, persistent=True).publish("plug", "on", retain=True)
    assert {"lamp/state", "plug"} < set(retained(rig))
    assert sessions(rig) == ["1", "2", "plug"]
    assert FORMAT == 1, "a standby of an earlier version ends at a later format"


def test_the_senders_of_refused_and_committed_messages_are_not_kept(new_rig):
    rig = new_rig(routes={"typed/#": "typed"})
    rig.cluster.alter_topic("typed", schema='{"type": "number"}')
    rig.run(0.3)
    client = rig.connect("a")
    for topic in ("typed/1", "other"):
        client.publish(topic, "text", retain=True)
    origins = rig.servers["n1"].server.active.parts.log.origins
    assert (origins._writes, origins._retained, origins._sizes.total) == ({}, {}, 0)


# Limits with a reserve ---


def test_a_host_with_all_connections_is_refused_and_keeps_them(new_rig):
    rig = new_rig(connections=20)
    hoard = [rig.connect(host=BAD) for _ in range(20)]
    rig.connect(host=BAD, reason=QUOTA_EXCEEDED)
    rig.connect(host=GOOD)
    assert not any(client.is_closed for client in hoard)
    hoard.pop().drop()
    hoard.pop().drop()
    rig.connect(host=BAD)


@pytest.mark.parametrize("limits", [{"subscriptions": 100}, {"subscription_bytes": 60_000}])
def test_a_client_with_all_subscriptions_is_refused_also_from_a_new_address(new_rig, limits):
    rig = new_rig(**limits)
    for host in (THIRD, BAD):
        hoarder = rig.connect("hoarder", host=host, persistent=True)
        hoarder.send(packets.subscribe({f"{host}{number}": 1 for number in range(200)}))
        hoarder.take()
        assert hoarder.subscribe("more") == QUOTA_EXCEEDED
    assert rig.connect("neighbour", host=BAD).subscribe("a") == 1
    (clause,) = findings(rig).values()
    assert f"are from client 'hoarder' of user anonymous at {BAD}" in clause


def test_a_client_that_fills_a_stalled_partition_holds_up_nobody_else(new_rig):
    rig = new_rig(routes={"stalled": "stalled"}, uncommitted_bytes=50_000)
    rig.cluster.held.add("stalled")
    flooder = rig.connect("flooder")
    flooder.send(*(packets.publish("stalled", "x" * 200, 1, number) for number in range(1, 51)))
    flooder.send(*(packets.publish("stalled", "x" * 1000, 1, number) for number in range(51, 101)))
    assert rig.connect("neighbour").publish("a", "x" * 1200).reason == 0
    assert rig.servers["n1"].server.active.parts.log.size <= 50_100
    rig.cluster.release()
    rig.run(1)
    assert len(flooder.take()) == 100


@pytest.mark.parametrize(("size", "seconds"), [(70_000, 0), (300_000, 31)], ids=["in the reserve", "in its turn"])
def test_a_host_with_many_unfinished_packets_does_not_keep_others_waiting(new_rig, size, seconds):
    rig = new_rig(arriving_bytes=2_000_000)
    for _ in range(20):
        rig.connect(host=BAD).send(packets.publish("a", b"x" * 249_000)[:100])
    camera = rig.connect(host=GOOD)
    camera.send(packets.publish("image", b"x" * size))
    rig.run(seconds)
    camera.expect(PUBACK)


def test_a_slow_packet_is_not_cut_for_the_host_that_fills_the_intake(new_rig):
    rig = new_rig(arriving_bytes=1_000_000)
    data = packets.publish("image", b"x" * 100_000)
    camera = rig.connect(host=GOOD)
    camera.send(data[:-1])
    for _ in range(20):
        rig.connect(host=BAD).send(packets.publish("a", b"x" * 249_000)[:100])
    rig.run(40)
    camera.send(data[-1:])
    camera.expect(PUBACK)


# Findings ---


def test_a_finding_names_the_culprit_from_three_quarters_of_a_limit_on(new_rig):
    rig = new_rig(saved_sessions=8)
    leave(rig, "plug", GOOD)
    for number in range(4):
        leave(rig, f"logger-{number}", BAD)
    assert findings(rig) == {}
    leave(rig, "logger-4", BAD)
    assert findings(rig) == {
        "saved sessions": f"has 6 of 8 saved sessions, and 5 are from user anonymous at {BAD}, such as client "
        "'logger-0'. At the limit, the largest holder loses absent sessions; `zbroker mqtt forget` deletes them"
    }
    rig.connect("logger-0", host=BAD)
    assert findings(rig) == {}


# Abandoned sessions ---


def pass_days(rig, days):
    for session in rig.servers["n1"].server.active.parts.presence.absent:
        session.absent_since -= days * 86_400


@pytest.mark.parametrize("old_hosts", [[GOOD] * 4, [f"10.0.2.{number}" for number in range(4)]], ids=["one", "many"])
def test_abandoned_sessions_make_room_before_those_in_use(new_rig, old_hosts):
    rig = new_rig(saved_sessions=6)
    for number, host in enumerate(old_hosts):
        leave(rig, f"old{number}", host, "news")
    rig.produce("news", b"unread")
    pass_days(rig, 400)
    for name in ("sleeper0", "sleeper1", "new0", "new1"):
        leave(rig, name, GOOD if len(set(old_hosts)) == 1 or name != "new1" else THIRD)
    assert sessions(rig) == ["new0", "new1", "old2", "old3", "sleeper0", "sleeper1"]
    assert "it has been absent for 400 days; waiting messages: 1" in rig.log


def test_a_flood_of_sessions_spares_a_device_that_is_away_for_months(new_rig):
    rig = new_rig(saved_sessions=4)
    leave(rig, "winter", GOOD)
    pass_days(rig, 200)
    for number in range(9):
        leave(rig, f"flood{number}", BAD)
    assert sessions(rig) == ["flood6", "flood7", "flood8", "winter"]


def test_abandoned_sessions_lock_out_no_device_of_a_host_whose_clients_are_all_connected(new_rig):
    rig = new_rig(saved_sessions=4)
    leave(rig, "old", THIRD)
    pass_days(rig, 8)
    for number in range(4):
        rig.connect(f"device{number}", host=GOOD, persistent=True)
    assert sessions(rig) == [f"device{number}" for number in range(4)]


def test_abandoned_sessions_make_room_for_subscriptions(new_rig):
    rig = new_rig(subscriptions=2)
    leave(rig, "old0", GOOD, "a")
    leave(rig, "old1", GOOD, "b")
    client = rig.connect("new", host=GOOD, persistent=True)
    client.subscribe("c")
    rig.produce("c", b"refused")
    pass_days(rig, 8)
    client.subscribe("c")
    rig.produce("c", b"granted")
    assert (client.payloads(), sessions(rig)) == ([b"granted"], ["new", "old1"])
