"""A topic whose `replicas` nobody has set follows the cluster, and what a user has set stays."""

import pytest
from core.metadata.states import apply, nodes, register, set_isr

from zbroker.core.metadata.controller import (
    automatic_replicas,
    node_removal,
    partition_leaders,
    reassignment,
    topic_alteration,
    topic_lifecycle,
)
from zbroker.core.metadata.health.cluster_checks import ClusterFacts, topics_lack_replicas, topics_with_one_copy
from zbroker.core.metadata.raft import snapshot_file
from zbroker.errors import InvalidRequest
from zbroker.protocol.features import KEEP_LEVEL
from zbroker.protocol.messages import AlterTopic, CreateTopic
from zbroker.protocol.peer_messages import DiskReport
from zbroker.shared.topics import GIB


def create(state, name="t", **settings):
    apply(state, topic_lifecycle.create_topic(state, CreateTopic(name=name, settings=settings), name))


def alter(state, **settings):
    apply(state, topic_alteration.alter_topic(state, AlterTopic(name="t", settings=settings)))


def add(state, names):
    for name in names:
        register(state, name)


def start_copies(state, disks=None, session_timeout=1000):
    disks = dict.fromkeys(state.nodes, DiskReport()) if disks is None else disks
    for topic_id in automatic_replicas.growing_topics(state, disks):
        apply(state, automatic_replicas.grow_topic(state, topic_id, disks, session_timeout))


def grow(state):
    """Lets the copies of topic `t` begin and end. Returns its `replicas` and `min_insync`."""
    start_copies(state)
    (partition,) = state.topics["t"].partitions
    set_isr(state, partition.leader, "".join(partition.replicas))
    apply(state, [*topic_alteration.raise_min_insync(state), *reassignment.finish_reassignments(state)])
    return counts(state)


def counts(state, name="t"):
    return state.topics[name].settings.replicas, state.topics[name].settings.min_insync


def test_a_topic_grows_with_each_node_up_to_three():
    state = nodes("a")
    create(state)
    found = []
    for name in "bcd":
        add(state, name)
        found.append(grow(state))
    assert found == [(2, 2), (3, 2), (3, 2)]


def test_writers_need_no_second_replica_while_it_is_copied():
    state = nodes("a")
    create(state)
    add(state, "bc")
    start_copies(state)
    assert counts(state) == (3, 1)


@pytest.mark.parametrize("is_altered", [False, True], ids=["create", "alter"])
@pytest.mark.parametrize(
    ("settings", "expected"), [({"replicas": 1}, (1, 1)), ({"min_insync": 1}, (3, 1)), ({"fsync": "never"}, (3, 2))]
)
def test_what_a_user_has_set_stays_even_if_it_was_the_default(is_altered, settings, expected):
    state = nodes("a")
    if is_altered:
        create(state)
        alter(state, **settings)
    else:
        create(state, **settings)
    add(state, "bc")
    assert grow(state) == expected


def test_replicas_in_the_clusters_file_count_as_set():
    state = nodes("a")
    state.topic_defaults = {"replicas": "1"}
    create(state)
    add(state, "bc")
    assert grow(state) == (1, 1)


def test_a_topic_grows_to_the_defaults_that_the_cluster_has_by_then():
    state = nodes("a")
    create(state)
    add(state, "bc")
    state.topic_defaults = {"replicas": "2", "min_insync": "1"}
    assert grow(state) == (2, 1)


def test_a_topic_from_before_the_upgrade_was_finished_keeps_its_replicas():
    state = nodes("a")
    state.feature_level = KEEP_LEVEL - 1
    create(state)
    state.feature_level = KEEP_LEVEL
    add(state, "bc")
    assert grow(state) == (1, 1)


def test_a_snapshot_remembers_which_settings_follow():
    state = nodes("a")
    state.cluster_id = "c"
    create(state, min_insync=1)
    restored = snapshot_file.decode(snapshot_file.encode(state, 9, 1), "snapshot").state
    assert restored.topics["t"].automatic == ("replicas",)


def test_nodes_that_are_down_take_no_replica_away():
    state = nodes("abc")
    create(state)
    for node in "bc":
        apply(state, partition_leaders.fence_node(state, node, "gone"))
    start_copies(state)
    assert counts(state) == (3, 2)


def test_copies_that_fit_a_disk_only_one_at_a_time_do_not_both_begin():
    state = nodes("a")
    for name in ("t", "u", "small"):
        create(state, name)
    add(state, "b")
    disks = {"a": DiskReport(GIB, [("t", 0, 20 * GIB), ("u", 0, 20 * GIB)]), "b": DiskReport(32 * GIB)}
    start_copies(state, disks)
    start_copies(state, disks)
    assert [counts(state, name)[0] for name in ("t", "u", "small")] == [2, 1, 2]


def test_one_small_disk_does_not_keep_a_topic_from_the_other_node():
    state = nodes("a")
    create(state)
    add(state, "bc")
    start_copies(state, {"a": DiskReport(GIB, [("t", 0, 20 * GIB)]), "b": DiskReport(GIB), "c": DiskReport(99 * GIB)})
    assert state.topics["t"].partitions[0].target == ["a", "c"]


def test_a_topic_that_waits_for_its_copies_gets_no_advice_that_would_fix_its_replicas():
    state = nodes("a")
    create(state)
    add(state, "bc")
    facts = ClusterFacts(state, "a", (), {})
    assert list(topics_with_one_copy(facts)) == []
    (problem,) = topics_lack_replicas(facts)
    assert (problem.sentence.split(".")[0], problem.command) == (
        "the controller has yet to copy t to further nodes",
        "",
    )
    start_copies(state)
    assert list(topics_lack_replicas(facts)) == []


def test_no_copy_begins_before_all_nodes_have_reported_their_disks():
    state = nodes("a")
    create(state)
    add(state, "b")
    start_copies(state, {"b": DiskReport(GIB)})
    assert counts(state) == (1, 1)


def test_no_node_gets_more_partitions_than_it_carries():
    state = nodes("a")
    for name in ("t", "u"):
        create(state, name, partitions=3)
    add(state, "b")
    start_copies(state, session_timeout=2)  # four partitions
    assert [counts(state, name)[0] for name in ("t", "u")] == [2, 1]


@pytest.mark.parametrize("settings", [{}, {"min_insync": 2}, {"min_insync": 3}, {"replicas": 3}])
def test_a_removal_lowers_only_what_nobody_has_set(settings):
    state = nodes("abc")
    state.voters = {node: f"disk-{node}" for node in "abc"}
    create(state, **settings)
    if 3 in settings.values():
        with pytest.raises(InvalidRequest, match="zbroker topic alter t --replicas 2"):
            node_removal.check_removal(state, "c")
    else:
        node_removal.check_removal(state, "c")
        apply(state, automatic_replicas.shrink_topics(state, 2))
        assert counts(state) == (2, 2)
