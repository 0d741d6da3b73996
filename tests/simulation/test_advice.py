"""What nodes tell clients and people to do next can be done as it stands."""

import shlex

import pytest
from simulation.scenario import Scenario

from zbroker.protocol.messages import Fetch


def test_not_leader_gives_the_address_of_the_leader():
    scenario = Scenario()
    scenario.takes()
    found = scenario.ask(scenario.followers[0].name, Fetch(topic="t"))
    scenario.cluster.run_until(lambda: found, 5, "an answer")
    leader = scenario.leader.broker.settings
    assert (found[0].code, found[0].details["host"], found[0].details["port"]) == (
        "not_leader",
        leader.host,
        leader.port,
    )


@pytest.mark.slow
def test_a_topic_s_name_does_not_become_an_option():
    scenario = Scenario()
    scenario.admin.create_topic("--help", replicas=1)
    scenario.cluster.run(1.5)
    (command,) = (each.command for each in scenario.leader.broker.health.findings() if each.code == "one_copy")
    assert shlex.split(command) == ["zbroker", "topic", "alter", "--replicas", "3", "--", "--help"]
