"""MQTT's filters, and the routes and rights that are made of them."""

from __future__ import annotations

import itertools
import re

import pytest

from zbroker.protocol.messages import User
from zbroker.shared.mqtt.filters import covers, filter_problem, matches, overlap, written_filter_problem
from zbroker.shared.mqtt.routes import Route, route_problem, routed_topics, topic_for
from zbroker.shared.security.rights import may_get_some, may_mqtt


def joined(levels, most):
    return ["/".join(some) for count in range(1, most + 1) for some in itertools.product(levels, repeat=count)]


TOPICS = [topic for topic in joined(("a", "other", "", "$s"), 4) if topic]
FILTERS = [one for one in joined(("a", "", "$s", "+", "#"), 3) if one and "#" not in one[:-1]]


def matched_by(topic_filter):
    """Returns the topics that a filter matches, by a regular expression."""
    pattern = re.escape(topic_filter).replace(r"\+", "[^/]*").replace(r"/\#", "(/.*)?").replace(r"\#", ".*")
    hides_system_topics = topic_filter[0] in "+#"
    return {topic for topic in TOPICS if re.fullmatch(pattern, topic) and not (hides_system_topics and topic[0] == "$")}


MATCHED = {topic_filter: matched_by(topic_filter) for topic_filter in FILTERS}


def test_every_short_filter_matches_what_its_regular_expression_matches():
    for topic_filter, topics in MATCHED.items():
        assert not filter_problem(topic_filter)
        assert {topic for topic in TOPICS if matches(topic_filter, topic)} == topics, topic_filter


@pytest.mark.slow
def test_covering_and_overlapping_are_those_of_the_matched_topics():
    for one, other in itertools.product(FILTERS, repeat=2):
        assert covers(one, other) == (MATCHED[one] >= MATCHED[other]), (one, other)
        assert overlap(one, other) == bool(MATCHED[one] & MATCHED[other]), (one, other)


@pytest.mark.parametrize("text", ["", "a\0", "\ud800", "ä" * 32_768, "a/#/b", "a#", "a/b+"], ids=range(7))
def test_what_is_not_a_filter(text):
    assert filter_problem(text)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("plant/*", "+ for one level"),
        ("sensors.*", "+ for one level"),
        ("$share/workers/plant/#", "without $share"),
        ("plant/1 ", "no space"),
        ("plant/\u200b1", "invisible"),
    ],
)
def test_a_written_filter_may_not_be_what_people_hardly_mean(text, advice):
    assert not filter_problem(text)
    assert advice in written_filter_problem(text)


def test_the_first_matching_route_names_the_topic():
    routes = [Route("plant/debug/#", "mqtt"), Route("plant/#", "readings"), Route("+/alarm", "alarms")]
    assert not any(route_problem(route, routes[:index]) for index, route in enumerate(routes))
    topics = [topic_for(routes, name) for name in ("plant/debug/1", "plant/alarm", "hall/alarm", "$SYS/alarm")]
    assert topics == ["mqtt", "readings", "alarms", "mqtt"]
    assert routed_topics(routes) == ["alarms", "mqtt", "readings"]


def test_each_mqtt_right_counts_only_for_itself():
    oven = User(name="oven1", read=("*",), write=("*",), publish=("plant/oven1/#",), subscribe=("valves/1",))
    names = ("plant/oven1/temp", "plant/oven10", "valves/1")
    assert [may_mqtt(oven, "publish", name) for name in names] == [True, False, False]
    assert [may_mqtt(oven, "subscribe", name) for name in names] == [False, False, True]
    assert [may_get_some(oven, one) for one in ("#", "valves/+", "plant/#")] == [True, True, False]
    assert may_mqtt(User(name="ada", admin=True), "publish", "valves/1")
