"""The nodes' shares and the running moves."""

import os

import pytest
from operations.console.visitors import CUT_OFF, SCREENSHOTS

from zbroker import MoveProgress, Producer
from zbroker.client.records import PartitionDescription, TopicDescription
from zbroker.operations.console.moves import LISTED_MAX, MovesView, describe_share
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import ClusterProcesses


def moving(number, size):
    return PartitionDescription(number, "a", 0, ("a", "b", "c"), ("a", "b"), size=size, target=("b", "c"))


def test_a_share_has_lagging_replicas_but_no_unfinished_copies():
    partitions = [moving(0, 100), PartitionDescription(1, "a", 0, ("a", "c"), ("a",), size=5)]
    topics = [TopicDescription("t", "id", {"replicas": 2}, tuple(partitions))]
    assert describe_share("a", topics) == {"replicas": 2, "size": 105, "replicas_after": 1, "size_after": 5}
    assert describe_share("c", topics) == {"replicas": 1, "size": 5, "replicas_after": 2, "size_after": 105}


def test_each_move_has_its_own_progress_and_a_stalled_move_has_no_time_left():
    view = MovesView()

    def look(now, left, **waiting_for):
        view.on_figures(MoveProgress(int(left > 0), left, ("a", "b"), (), waiting_for), now)
        found = view.describe([])
        return found and (found["done"], found["seconds_left"])

    assert look(0, 1000) == (0, None)
    assert look(10, 750) == (0.25, 30)
    assert look(20, 750, b="is down") == (0.25, None)
    assert look(30, 0) is None
    assert look(40, 100) == (0, None)
    assert look(41, 50) == (0.5, 1)


def test_only_the_largest_partitions_of_a_large_plan_are_listed():
    view = MovesView()
    view.on_figures(MoveProgress(500, 1, (), (), {}), 0)
    found = view.describe([TopicDescription("t", "id", {}, tuple(moving(number, number) for number in range(500)))])
    assert (found["partitions"], len(found["largest"])) == (500, LISTED_MAX)
    first = found["largest"][0]
    assert (first["partition"], first["leaves"], first["behind"]) == (499, ["a"], ("c",))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_removal_is_shown_until_it_ends(person, tmp_path):
    with ClusterProcesses(tmp_path, 4, session_timeout="5s") as cluster:
        cluster.admin.create_topic("camera", 4, 2, min_insync=1)
        for number in range(4):
            cluster.admin.move_partitions("camera", number, ["node3", "node4"])
        with Producer(cluster.servers) as producer:
            for number in range(40):
                producer.send("camera", os.urandom(50_000), partition=number % 4)
        with ConsoleProcess(tmp_path, cluster.servers) as console:
            person.page.goto(console.link())
            person.follow("Cluster")
            person.sees("node1, node2 have no partitions", "[aria-label=Shares]")
            person.sees("50%", "[aria-label=Shares]")
            cluster.kill("node3")  # the moves cannot end without it
            person.sees("node3 is down")
            cluster.admin.remove_node("node4")
            person.sees("Removing node4 · 4 partitions moving", "[aria-label=Moves]")
            person.sees("Waiting for node3, which is down", "[aria-label=Moves]")
            person.sees("leaving", "[aria-label=Nodes]")
            person.sees("4 → 0", "[aria-label=Shares]")
            for width in (360, 1280):
                person.page.set_viewport_size({"width": width, "height": 900})
                person.page.screenshot(path=SCREENSHOTS / f"{width}-moves.png", full_page=True)
                assert not person.page.evaluate(CUT_OFF)
            person.sees("node3 behind", "[aria-label=Moves]")
            person.follow("Mesh")
            person.sees("Removing node4")
            cluster.restart("node3")
            person.sees("3 of 3")
            person.page.get_by_text("Removing node4").wait_for(state="detached")
