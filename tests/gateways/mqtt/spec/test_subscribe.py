"""SUBSCRIBE and UNSUBSCRIBE, what a filter matches, and shared subscriptions."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import (
    NO_LOCAL,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    RECEIVE_MAXIMUM,
    SUBACK,
    SUBSCRIPTION_ID,
    UNSUBACK,
)
from gateways.mqtt.spec.rules import rules

MALFORMED, PROTOCOL_ERROR = 0x81, 0x82
JOBS = "$share/workers/jobs"


def assert_matches(connect, listen, topics, expected):
    """Checks which topics each filter gets, as new and as retained messages."""
    early = {topic_filter: listen(topic_filter, 0) for topic_filter in expected}
    publisher = connect()
    for topic in topics:
        publisher.publish(topic, "1", retain=True)
    late = {topic_filter: listen(topic_filter, 0) for topic_filter in expected}
    for clients in (early, late):
        found = {name: sorted(one.topic for one in client.take()) for name, client in clients.items()}
        assert found == {name: sorted(matching) for name, matching in expected.items()}


@rules("3.10.3-2", v4="3.8.3-3", v5="3.8.3-2")
def test_a_request_without_a_filter_ends_the_connection(assert_ends, version):
    assert_ends(PROTOCOL_ERROR, packets.subscribe({}, version=version), packets.unsubscribe([], version=version))


@rules(v4="3.8.3-4", v5="3.8.3-5")
def test_reserved_options_end_the_connection(assert_ends, version):
    reserved = (0x40, 0x80) if version == 5 else (0x04, 0x08, 0x10, 0x20, 0x40, 0x80)
    assert_ends(MALFORMED, *(packets.subscribe({"a": options}, version=version) for options in reserved))
    assert_ends(PROTOCOL_ERROR, packets.subscribe({"a": 3}, version=version))


@rules(v4="4.7.1-2..3", v5="4.7.1-1..2")
def test_a_misplaced_wildcard_ends_the_connection(assert_ends, version):
    for name in ("a#", "#/a", "a/#/", "##", "a+", "a/+b/c", "++"):
        assert_ends(MALFORMED, packets.subscribe({name: 0}, version=version))
        assert_ends(MALFORMED, packets.unsubscribe([name], version=version))


@rules("4.7.3-1")
def test_an_empty_topic_or_filter_ends_the_connection(assert_ends, version):
    assert_ends(PROTOCOL_ERROR, packets.publish("", version=version))
    assert_ends(MALFORMED, packets.subscribe({"": 0}, version=version), packets.unsubscribe([""], version=version))


@rules("3.3.2-3", v4="4.7.1-2..3", v5="4.7.1-1..2")
def test_wildcards_match_whole_levels_and_empty_ones_too(connect, listen):
    topics = ["hall", "hall/", "hall/pump", "hall/pump/rpm", "hall//rpm", "halls", "/hall", "/"]
    expected = {
        "#": topics,
        "hall": ["hall"],
        "hall/#": ["hall", "hall/", "hall/pump", "hall/pump/rpm", "hall//rpm"],
        "hall/+": ["hall/", "hall/pump"],
        "hall/+/rpm": ["hall/pump/rpm", "hall//rpm"],
        "+": ["hall", "halls"],
        "+/+": ["hall/", "hall/pump", "/hall", "/"],
        "/#": ["/hall", "/"],
        "+/pump/#": ["hall/pump", "hall/pump/rpm"],
    }
    assert_matches(connect, listen, topics, expected)


@rules("4.7.2-1")
def test_a_leading_wildcard_does_not_match_a_leading_dollar(connect, listen):
    expected = {"#": ["a/$b"], "+/+": ["a/$b"], "+": [], "$a/#": ["$a", "$a/b"], "$a/+": ["$a/b"]}
    assert_matches(connect, listen, ["$a", "$a/b", "a/$b"], expected)


@rules("4.7.3-4")
def test_topics_that_look_alike_are_different(connect, listen):
    topics = ["s\u00fcd", "su\u0308d", "S\u00fcd", "s\u00fcd ", "s\u00fcd/", "s%C3%BCd", "s.d", "s\ufffdd"]
    assert_matches(connect, listen, topics, {topic: [topic] for topic in topics} | {"s.d/#": ["s.d"]})


@rules("4.7.3-3")
def test_the_longest_topic_passes_and_a_longer_key_is_not_sent(rig, connect, listen):
    longest = "ü" * 32_767 + "x"
    exact, wild = listen(longest), listen()
    connect().publish(longest)
    rig.produce(longest + "x", b"")
    assert [[one.topic for one in client.messages()] for client in (exact, wild)] == [[longest], [longest]]


@rules("3.9.3-1..2", v4="3.8.4-4..5", v5="3.8.4-5..7")
def test_one_suback_answers_each_filter_in_its_place(new_rig, version):
    rig = new_rig(users=[user("u", publish=("#",), subscribe=("a", "b", "c"))])
    client = rig.connect("s", user="u", version=version)
    client.send(packets.subscribe({"c": 2, "secret": 1, "a": 0, "b": 1}, version=version))
    refused = {4: 0x80, 5: 0x87}[version]
    assert [(one.kind, one.reasons) for one in client.take()] == [(SUBACK, [2, refused, 0, 1])]
    for topic in ("a", "b", "c", "secret"):
        client.publish(topic, qos=2)
    assert [(one.topic, one.qos) for one in client.messages()] == [("a", 0), ("b", 1), ("c", 2)]


@rules(v4="3.8.4-6", v5="3.8.4-8")
def test_a_message_has_the_lower_of_its_own_and_the_subscriptions_qos(connect, listen):
    subscribers, publisher = [listen("#", qos) for qos in (0, 1, 2)], connect()
    for qos in (0, 1, 2):
        publisher.publish(str(qos), "1", qos, retain=True)
    for clients in (subscribers, [listen("#", qos) for qos in (0, 1, 2)]):
        assert [[one.qos for one in client.messages()] for client in clients] == [[0, 0, 0], [0, 1, 1], [0, 1, 2]]


@rules("3.8.4-3", v5="3.8.4-4")
def test_subscribing_again_replaces_the_options_repeats_what_is_retained_and_loses_nothing(
    rig, connect, listen, version
):
    publisher = connect()
    publisher.publish("a/kept", "retained", retain=True)
    client = listen("a/+", 2, properties={RECEIVE_MAXIMUM: 1})
    assert client.payloads() == [b"retained"]
    for payload in ("sent", "waiting"):
        publisher.publish("a/b", payload)
    rig.cluster.held.add("mqtt")
    publisher.send(packets.publish("a/b", "meanwhile", 2, 9, version=version))
    client.subscribe("a/+", 1)
    rig.cluster.release()
    expected = [b"sent", b"waiting", b"retained", b"meanwhile"]
    assert [(one.payload, one.qos) for one in client.messages()] == [(payload, 1) for payload in expected]


@rules(v4="3.3.5-1", v5="3.3.4-2")
def test_overlapping_filters_give_the_highest_qos(connect, listen):
    client = listen("a/#", 0)
    client.subscribe("a/b", 2)
    client.subscribe("a/+", 1)
    for topic in ("a", "a/b", "a/c"):
        connect().publish(topic, qos=2)
    assert [message.qos for message in client.messages()] == [0, 2, 1]


@rules(v5="3.3.4-3..4")
def test_a_message_has_the_identifiers_of_all_filters_that_match(connect):
    client = connect()
    client.publish("a/b", "1", retain=True)
    for topic_filter, identifier in {"a/#": 268_435_455, "a/+": None, "+/b": 1, "c": 2}.items():
        client.subscribe(topic_filter, 1, identifier)
    client.publish("a/b")
    identifiers = [sorted(one.properties.get(SUBSCRIPTION_ID, ())) for one in client.messages()]
    assert identifiers == [[268_435_455], [], [1], [1, 268_435_455]]


@rules(v5="3.8.3-3")
def test_no_local_leaves_out_the_clients_own_messages_also_in_a_backlog(connect, listen):
    client, other = listen("a", 1 | NO_LOCAL, "s", persistent=True, properties={RECEIVE_MAXIMUM: 1}), listen("a")
    for publisher, payload in ((client, "own"), (other, "first"), (client, "own"), (other, "second")):
        publisher.publish("a", payload)
    assert connect("s", persistent=True).payloads() == [b"first", b"second"]
    assert len(other.messages()) == 4


@rules("3.10.4-1..2 3.10.4-6", v5="3.11.3-1..2")
def test_unsubscribe_removes_exactly_the_filters_that_it_spells(connect, listen, version):
    client = listen("a/+")
    for topic_filter in ("b/1", "c", "d/#"):
        client.subscribe(topic_filter)
    client.send(packets.unsubscribe(["a/1", "c", "b/+", "A/+", "d/#"], version=version))
    reasons = [0x11, 0, 0x11, 0x11, 0] if version == 5 else []
    assert [(one.kind, one.reasons) for one in client.take()] == [(UNSUBACK, reasons)]
    publisher = connect()
    for topic in ("a/1", "b/1", "c", "d"):
        publisher.publish(topic)
    assert [message.topic for message in client.messages()] == ["a/1", "b/1"]


@rules("3.10.4-3")
def test_deliveries_that_have_begun_are_finished_after_unsubscribe(rig, connect, listen):
    client = listen("a", 2, "s", persistent=True)
    client.subscribe(JOBS)
    for topic, qos in (("a", 1), ("a", 2), ("jobs", 1)):
        connect().publish(topic, qos=qos)
    sent = [(one.packet_id, one.qos) for one in client.take()]
    for topic_filter in ("a", JOBS):
        client.unsubscribe(topic_filter)
    rig.restart()
    client = connect("s", persistent=True)
    assert [(one.packet_id, one.qos) for one in client.take()] == sent
    client.send(packets.ack(PUBREC, sent[1][0]))
    assert client.expect(PUBREL).packet_id == sent[1][0]


# Shared subscriptions ---


@rules(v5="3.8.3-4 4.8.2-1..2")
def test_a_shared_subscription_needs_a_plain_name_and_a_filter_and_has_no_no_local(assert_ends):
    names = ("$share/", "$share//a", "$share/name", "$share/name/", "$share/+/a", "$share/#", "$share/n#/a")
    assert_ends(MALFORMED, *(packets.subscribe({name: 0}) for name in names))
    assert_ends(PROTOCOL_ERROR, packets.subscribe({JOBS: NO_LOCAL}))


@rules(v5="4.8.2-3")
def test_each_member_gets_at_most_its_own_qos(connect, listen):
    members, publisher = [listen(JOBS, qos) for qos in (0, 1, 2)], connect()
    for _ in members:
        publisher.publish("jobs", qos=2)
    assert [[one.qos for one in member.messages()] for member in members] == [[0], [1], [2]]


@rules(v5="4.8.2-4")
def test_a_message_with_qos_2_waits_for_the_member_that_it_was_sent_to(rig, connect, listen):
    first, second = (listen(JOBS, 2, name, persistent=True) for name in "ab")
    connect().publish("jobs", qos=2)
    packet_id = first.expect(PUBLISH).packet_id
    first.drop()
    assert second.messages() == []
    rig.restart()
    assert connect("b", persistent=True).messages() == []
    first = connect("a", persistent=True)
    assert first.expect(PUBLISH).packet_id == packet_id
    first.send(packets.ack(PUBREC, packet_id))
    first.expect(PUBREL)
    first.send(packets.ack(PUBCOMP, packet_id))
    assert connect("a", persistent=True).take() == []


@rules(v5="4.8.2-5")
def test_a_message_with_qos_2_ends_with_its_members_session(connect, listen):
    first, second = listen(JOBS), listen(JOBS)
    connect().publish("jobs", qos=2)
    first.expect(PUBLISH)
    first.drop()
    assert second.messages() == []


@rules(v5="4.8.2-6")
def test_a_message_that_a_member_refuses_goes_to_no_other(connect, listen):
    for qos, kind in ((1, PUBACK), (2, PUBREC)):
        first, second = listen(f"{JOBS}/{qos}"), listen(f"{JOBS}/{qos}")
        connect().publish(f"jobs/{qos}", qos=qos)
        first.send(packets.ack(kind, first.expect(PUBLISH).packet_id, 0x80))
        first.drop()
        assert (first.take(), second.messages()) == ([], [])
