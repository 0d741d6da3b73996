"""The controller's decisions on queues, and what the metadata make of them."""

import itertools

import pytest

from zbroker.core.metadata.controller import queues
from zbroker.core.metadata.controller.automatic_replicas import grow_internal_topics
from zbroker.core.metadata.controller.topic_alteration import alter_topic
from zbroker.core.metadata.controller.topic_lifecycle import create_topic
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import NodeRegistered, TopicDeleted, decode, encode
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest, InvalidSetting, InvalidTopic, UnknownQueue, UnknownTopic
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.protocol.messages import AlterTopic, CreateTopic, DeclareQueue, DeleteQueue
from zbroker.shared.queue_settings import QUEUES_MAX, QueueSettings

IDS = map(str, itertools.count())


def apply(state, records):
    for record in records:
        state.apply(decode(encode(record)))
    return records


def declare(state, *topics, name="q", initial=None, **settings):
    request = DeclareQueue(queue=name, topics=list(topics), settings=settings, initial_settings=initial or {})
    return apply(state, queues.declare_queue(state, request, IDS.__next__))


@pytest.fixture
def state():
    state = ClusterState()
    state.feature_level = FEATURE_LEVEL
    state.apply(NodeRegistered("n1", "disk", 1, "host", 5550))
    for name, settings in {"a": {"partitions": 2}, "b": {"partitions": 3}, "c": {"cleanup": "compact"}}.items():
        apply(state, create_topic(state, CreateTopic(name=name, settings=settings), f"id of {name}"))
    return state


def test_a_declaration_changes_only_what_it_names(state):
    declare(state, "a", attempts=3, initial={"attempts": 9, "backoff": "0s"})
    first = state.queues["q"]
    assert "__queues" in state.topic_ids
    assert declare(state, "a", attempts="3", initial={"lease": "1h"}) == []
    declare(state, "b", lease="1m")
    assert state.queues["q"].queue_id == first.queue_id
    assert state.queues["q"].settings == QueueSettings(attempts=3, backoff=0, lease=60_000)
    assert queues.topic_names(state, state.queues["q"]) == ["a", "b"]


def test_only_the_partitions_that_a_topic_has_when_it_is_added_start_at_the_end(state):
    apply(state, create_topic(state, CreateTopic(name="r", restored_from="old"), "id of r"))
    declare(state, "a")
    declare(state, "a", "b", "r", start="latest")
    apply(state, alter_topic(state, AlterTopic(name="b", settings={"partitions": 5})))
    declare(state, "b")
    assert state.queues["q"].topics == {"id of a": 0, "id of b": 3, "id of r": 0}


@pytest.mark.parametrize(
    ("topics", "fields", "error", "sentence"),
    [
        (["missing"], {}, UnknownTopic, "zbroker topic create"),
        (["__queues"], {}, InvalidTopic, "system's own"),
        ([], {"name": ""}, InvalidRequest, "1 to 255 characters"),
        ([], {"name": "a\nb"}, InvalidRequest, "control characters"),
        ([], {"atempts": 1}, InvalidSetting, "did you mean 'attempts'"),
        ([], {"attempts": 0}, InvalidSetting, "expected 1 to 1000"),
        ([], {"lease": "500ms"}, InvalidSetting, "expected 1s to 1h"),
        ([], {"order": "key"}, InvalidSetting, "fixed once a queue has a topic"),
    ],
)
def test_a_wrong_declaration_says_what_to_change(state, topics, fields, error, sentence):
    declare(state, "a")
    with pytest.raises(error, match=sentence):
        declare(state, *topics, **fields)


def test_at_the_limit_queues_can_change_and_no_more_are_made(state):
    for number in range(QUEUES_MAX):
        declare(state, name=f"q{number}")
    with pytest.raises(InvalidRequest, match="at most 1,000 queues"):
        declare(state)
    assert declare(state, "a", name="q7", order="key")


def test_a_name_that_is_used_again_is_another_queue_or_topic(state):
    declare(state, "a", "b")
    copied, first = state.copy(), state.queues["q"]
    state.apply(TopicDeleted("id of a"))
    apply(state, create_topic(state, CreateTopic(name="a"), "another id"))
    assert queues.topic_names(state, state.queues["q"]) == ["b"]
    assert queues.topic_names(copied, copied.queues["q"]) == ["a", "b"]
    request = DeleteQueue(queue="q", request_id="once")
    apply(state, queues.delete_queue(state, request))
    with pytest.raises(UnknownQueue):
        queues.delete_queue(state, DeleteQueue(queue="q"))
    declare(state, "a")
    assert queues.delete_queue(state, request) == []
    assert state.queues["q"].queue_id != first.queue_id


def test_a_snapshot_keeps_queues(state):
    declare(state, "b", "a", start="latest")
    loaded = snapshot_file.decode(snapshot_file.encode(state, 9, 1), "snapshot").state
    assert loaded.queues == state.queues
    assert queues.topic_names(loaded, loaded.queues["q"]) == ["b", "a"]


def test_surprises_are_warned_of(state):
    def warnings():
        return queues.warnings_of(state, queues.describe_queue(state, state.queues["q"]))

    declare(state, "a")
    assert warnings() == []
    declare(state, "c", backoff="1h")
    compacted, cut = warnings()
    assert compacted.startswith("topic 'c' is compacted")
    assert cut == "backoff is cut to backoff_max, which is 10m"


def test_the_topic_of_queues_grows_with_the_cluster(state):
    declare(state)
    for name in ("n2", "n3"):
        state.apply(NodeRegistered(name, name, 1, name, 5550))
    apply(state, grow_internal_topics(state))
    topic = state.topic_by_name("__queues")
    assert {len(partition.replicas) for partition in topic.partitions} == {3}
    assert max(topic.settings.min_insync, topic.pending_min_insync) == 2


def test_a_new_queue_with_an_order_retries_for_an_hour(state):
    declare(state, "a", order="key")
    settings = state.queues["q"].settings
    longest = [min(settings.backoff << failures, settings.backoff_max) for failures in range(settings.attempts - 1)]
    assert max(longest) == 30_000
    assert 3_600_000 <= 0.8 * sum(longest) < 3_630_000
    assert declare(state, "a", order="key") == []


@pytest.mark.parametrize("given", [{"attempts": 5}, {"backoff": "1s"}, {"backoff_max": "10m"}])
def test_an_ordered_queue_that_names_a_retry_setting_has_the_usual_defaults_and_keeps_them(state, given):
    declare(state, "a", order="key", **given)
    declare(state, "b", order="key")
    assert state.queues["q"].settings == QueueSettings(order="key")


def test_a_restored_queue_with_an_order_keeps_its_retries(state):
    saved = QueueSettings(order="key")
    declare(state, "a", order="key", initial=saved.to_strings())
    assert state.queues["q"].settings == saved
