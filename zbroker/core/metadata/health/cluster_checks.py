"""Finds the problems that show in the metadata or in the other nodes' handshakes, such as a node that is down.

Each check is a pure function that takes `ClusterFacts`, and yields a `Problem` for each case: a sentence for the
operator, and often a command that helps. The table in `checks` gives each check a code, and makes its problems the
findings that `zbroker cluster status` shows. Every node runs these checks for itself, so it can tell what is wrong even
if there is no controller.

- A *handshake* is the message that every node sends to every other node every few seconds. It names the sender's disk,
  the voters in its configuration file, and its limits.
- A node is *fenced* (`state.fenced`) once the controller has recorded that it has stopped or is taken for dead. The
  findings call it down. Any other registered node is *up*.
- A node's *file* is its configuration file. The part under `cluster:` should be the same on all nodes.
- A voter is a node together with its disk, so a voter's node that comes back on an empty data folder has no vote.
- A topic *follows the cluster* if nobody has set its `replicas`. The controller gives it more replicas as nodes join.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.base.units import Address, format_size
from zbroker.core.metadata import cluster_settings
from zbroker.core.metadata.controller.automatic_replicas import short_topics
from zbroker.core.metadata.controller.batch_limit import advise_limit, describe_limit, largest_batch
from zbroker.core.metadata.controller.log_comparison import waiting_for
from zbroker.core.metadata.controller.node_removal import topics_on
from zbroker.core.metadata.controller.slow_nodes import CLEAR_AFTER_MS
from zbroker.core.metadata.controller.voters import missing_voters
from zbroker.core.metadata.health.problem import DEPLOY, Problem
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.peer_messages import Handshake
from zbroker.shared.kafka.configs import differences
from zbroker.shared.placement.machines import better_voters, count_machines
from zbroker.shared.topics import is_internal

ENOUGH_VOTERS = 3
"""With so many voters the cluster survives a failure. While the files differ, a missing voter is then no finding."""
MAX_NAMES_SHOWN = 20
MAX_KEYS_SHOWN = 5
"""If files differ, the sentence names so many settings at most."""


class ClusterFacts(NamedTuple):
    """What a node knows about its cluster.

    Attributes:
        state: the applied metadata.
        controller: the controller, or None if none answers.
        voters: the voters in this node's file.
        handshakes: the last handshake of each other node that answers now.
        unheard_voters: the voters that do not answer, if the others are too few to elect a controller.
        quorum_loss_advice: what to do in that case, and the command if there is one.
        is_deployed: as in `NodeFacts`.
        frame_limits: the largest frames of this node and of the nodes that answer now.
    """

    state: ClusterState
    controller: str | None
    voters: Collection[str]
    handshakes: Mapping[str, Handshake]
    unheard_voters: Collection[str] = ()
    quorum_loss_advice: tuple[str, str] = ("", "")
    is_deployed: bool = False
    frame_limits: Mapping[str, int] = {}


WHY_DOWN = {
    "gone": "its port refuses connections",
    "silent": "it does not answer",
    "stopped": "it was stopped",
    "stalled": "its disk does not answer, or is full",
}
WHAT_TO_CHECK = {
    "link": "its cable, its switch port or its WiFi",
    "disk": "the disk's health, and which other programs write to it",
}


def no_controller(facts: ClusterFacts) -> Iterator[Problem]:
    """The cluster has no controller."""
    if facts.controller is not None:
        return
    sentence = "there is no controller: no partition gets another leader, and nothing can be changed"
    if not facts.unheard_voters:
        yield Problem("", f"{sentence}; the voters are electing one")
        return
    advice, command = facts.quorum_loss_advice
    yield Problem(
        "",
        f"{sentence}. Too few of the voters answer to elect one ({_listed(facts.unheard_voters)} missing): {advice}",
        command,
    )


def nodes_down(facts: ClusterFacts) -> Iterator[Problem]:
    """Nodes that are down."""
    state = facts.state
    for node, reason in sorted(state.fenced.items()):
        if node in facts.handshakes and facts.handshakes[node].disk_id != state.nodes[node].disk_id:
            continue  # it is back on another disk, and reports itself what it waits for
        address = Address(state.nodes[node].host, state.nodes[node].port)
        sentence = f"{node} is down: {WHY_DOWN.get(reason, reason)} ({address})"
        if node in state.leaving:
            yield Problem(node, f"{sentence}. It is being removed", f"zbroker cluster remove {node} --wait")
        elif reason == "stalled":
            yield Problem(node, f"{sentence}. The node comes back by itself once its disk works")
        elif node in state.voters or topics_on(state, node):
            yield Problem(node, f"{sentence}. Start it{_below_min_insync(state, node)}")
        else:
            yield Problem(
                node,
                f"{sentence}. It has no replicas and is not a voter: start it, or remove it for good",
                f"zbroker cluster forget-node {node}",
            )


def _below_min_insync(state: ClusterState, node: str) -> str:
    """Returns the sentences about topics that have a leader, but too few replicas up without this node; or nothing."""
    names = {
        topic.name
        for topic in state.topics.values()
        for part in topic.partitions
        if part.leader is not None and len(part.isr) < topic.settings.min_insync
        if node in part.replicas and sum(map(state.is_up, part.replicas)) < topic.settings.min_insync
    }
    own = sorted(name for name in names if not is_internal(name))
    if not own:
        return ""
    more = f" and {len(own) - MAX_NAMES_SHOWN:,} more" if len(own) > MAX_NAMES_SHOWN else ""
    return (
        f". Fewer than min_insync replicas of {', '.join(own[:MAX_NAMES_SHOWN])}{more} are up, so producers wait, and "
        "readers may wait too. To continue with fewer copies, run `zbroker topic alter TOPIC --set min_insync=1`"
    )


def voters_on_other_disks(facts: ClusterFacts) -> Iterator[Problem]:
    """Voters whose nodes are up, but on another disk than the voter's."""
    for node, greeting in sorted(facts.handshakes.items()):
        if facts.state.voters.get(node, greeting.disk_id) != greeting.disk_id:
            yield Problem(
                node,
                f"{node} is a voter, but runs on another data folder than before, and waits. If the old folder "
                f"still exists, start {node} with it as `data:`; if it is lost for good, replace the voter",
                f"zbroker cluster replace-voter {node}",
            )


def not_voting(facts: ClusterFacts) -> Iterator[Problem]:
    """Yields the nodes that are up and that a file names as voters, but that the controller has not made voters."""
    state = facts.state
    files = [facts.voters, *(greeting.voters for greeting in facts.handshakes.values())]
    named = sorted({node for voters in files for node in voters})
    differ = len({tuple(sorted(voters)) for voters in files}) > 1
    if differ and len(state.voters) >= ENOUGH_VOTERS:
        return  # a machine may just be added, and `files_differ` reports the difference
    for node in missing_voters(state, named):
        if not state.is_up(node):
            continue  # another check reports this node already
        only = f"only {_listed(state.voters)} {'votes' if len(state.voters) == 1 else 'vote'}"
        if differ:
            why = "the nodes' files name different voters, so no voter is added"
        else:
            why = "it is added once all nodes are up and have caught up"
        yield Problem(
            node,
            f"{node} should be a voter, but is not: {only}, and the cluster survives fewer failures; {why}",
            f"zbroker cluster add-voter {node}",
        )


def partitions_without_leader(facts: ClusterFacts) -> Iterator[Problem]:
    """Partitions without a leader, which can be neither written nor read."""
    for topic in facts.state.topics.values():
        lost = [part for part in topic.partitions if part.leader is None]
        if lost:
            waits = sorted({node for part in lost for node in waiting_for(facts.state, part)})
            yield Problem(
                topic.name,
                f"{_partitions(len(lost))} of {topic.name} {'has' if len(lost) == 1 else 'have'} no leader, and can "
                f"neither be read nor written: waiting for {_listed(waits)}",
                command_line("topic describe", topic.name),
            )


def not_in_sync(facts: ClusterFacts) -> Iterator[Problem]:
    """Nodes that are up, but out of sync with some of their partitions. Without a leader, nothing is copied."""
    state = facts.state
    behind: Counter[str] = Counter()
    for topic in state.topics.values():
        for part in topic.partitions:
            if part.leader is not None and part.target is None and len(part.isr) < len(part.replicas):
                behind.update(node for node in part.replicas if node not in part.isr)
    for node, number in sorted(behind.items()):
        if state.is_up(node):
            yield Problem(
                node,
                f"{node} is not in sync yet with {_partitions(number)}: it copies the missing records",
            )


def nodes_slow(facts: ClusterFacts) -> Iterator[Problem]:
    """Nodes with a slow link or disk. A drained node is left out, because it is not meant to lead."""
    state = facts.state
    for node, part in sorted(state.slow_nodes.items()):
        if state.is_up(node) and node not in state.drained:
            yield Problem(
                node,
                f"{node} has a much slower {part} than the other nodes, so it leads only partitions that they cannot "
                f"lead. Check {WHAT_TO_CHECK[part]}. {node} leads again {CLEAR_AFTER_MS // 60_000} minutes after the "
                f"{part} has recovered",
            )


def frame_too_small(facts: ClusterFacts) -> Iterator[Problem]:
    """Yields the nodes whose limit for a frame is too small for the largest batches that some topic allows."""
    topics = [topic for topic in facts.state.topics.values() if not is_internal(topic.name)]
    for node, limit in sorted(facts.frame_limits.items()):
        larger = [topic for topic in topics if topic.settings.max_batch > largest_batch(limit)]
        if not larger:
            continue
        needed = max(topic.settings.max_batch for topic in larger)
        names = _some(sorted(topic.name for topic in larger))
        yield Problem(
            node,
            f"{describe_limit([node], limit)}, but the max_batch of {names} is up to {format_size(needed)}, so large "
            f"records fail there. Lower max_batch, or {advise_limit(needed)}",
        )


def files_differ(facts: ClusterFacts) -> Iterator[Problem]:
    """Settings under `cluster:` that differ between the nodes' files, including files of nodes that are down."""
    files = {name: node.cluster_settings for name, node in sorted(facts.state.nodes.items()) if node.cluster_settings}
    found, until = [], ""
    for key, said in cluster_settings.differences(files):
        if key.startswith(cluster_settings.TOPICS):
            until = "; until then new topics keep the defaults that they had"
        unsaid = "left out" if key.startswith(cluster_settings.NODES) else "the default"
        values = [f"{value or unsaid} on {' and '.join(nodes)}" for value, nodes in said.items()]
        found.append(f"{key} is {', '.join(values)}")
    if found:
        more = f"; and {len(found) - MAX_KEYS_SHOWN} more" if len(found) > MAX_KEYS_SHOWN else ""
        advice = "Make them the same, and restart the nodes whose file was changed"
        if facts.is_deployed:
            advice = "Deploy again, while all machines are up"
        yield Problem(
            "",
            f"the nodes' files differ under `cluster:`: {'; '.join(found[:MAX_KEYS_SHOWN])}{more}. {advice}{until}",
            DEPLOY if facts.is_deployed else "",
        )


def topics_with_one_copy(facts: ClusterFacts) -> Iterator[Problem]:
    """Topics with one replica in a cluster of several machines, for example from the time when there was only one."""
    state = facts.state
    single = {topic.name for topic in state.topics.values() if topic.settings.replicas == 1}
    growing = {topic.name for topic in short_topics(state)}
    topics = sorted(name for name in single - growing if not is_internal(name))
    machines = count_machines(state.machines(), state.nodes)
    if not topics or machines < 2:
        return
    shown, more = topics[:MAX_NAMES_SHOWN], len(topics) - MAX_NAMES_SHOWN
    which = ", ".join(shown) + (f" and {more:,} more" if more > 0 else "")
    yield Problem(
        "",
        f"there is only one replica of {which}: if a disk fails, its records are lost",
        command_line("topic alter", *shown, replicas=min(3, machines)),
    )


def topics_lack_replicas(facts: ClusterFacts) -> Iterator[Problem]:
    """Yields a problem if the controller has yet to add replicas to topics whose `replicas` nobody has set.

    It begins within seconds after a node has joined, unless the nodes lack room for the copies.
    """
    if names := sorted(topic.name for topic in short_topics(facts.state)):
        yield Problem(
            "",
            f"the controller has yet to copy {_some(names)} to further nodes. If this lasts, the copies would fill a "
            "disk or give a node too many partitions: free space, add a node, or let these topics keep less",
        )


def voters_share_machine(facts: ClusterFacts) -> Iterator[Problem]:
    """Voters that share a machine, although voters on separate machines would survive more failures."""
    state = facts.state
    better = better_voters(state.machines(), sorted(state.voters))
    if not better:
        return
    commands = [command_line("cluster add-voter", node) for node in better if node not in state.voters]
    commands += [command_line("cluster remove-voter", node) for node in sorted(state.voters) if node not in better]
    yield Problem(
        "",
        f"some of the voters ({_listed(state.voters)}) share a machine: with {_listed(better)} as its voters, the "
        "cluster could lose more machines",
        " && ".join(commands),
    )


def replicas_share_machine(facts: ClusterFacts) -> Iterator[Problem]:
    """Topics with several replicas of a partition on one machine, although another machine has none."""
    state = facts.state
    machines = state.machines()
    available = count_machines(machines, state.nodes)
    if available == len(state.nodes):
        return
    crowded = {
        placement
        for placement in state.placements
        if count_machines(machines, placement.final) < min(len(placement.final), available)
    }
    if not crowded:
        return
    topics = sorted(
        topic.name for topic in state.topics.values() if any(part.placement in crowded for part in topic.partitions)
    )
    yield Problem(
        "",
        f"partitions of {_some(topics)} have several replicas on one machine, and none on another: they survive "
        "fewer failures than they could",
        " && ".join(command_line("topic move", name, wait=True) for name in topics[:MAX_KEYS_SHOWN]),
    )


def kafka_configs_differ(facts: ClusterFacts) -> Iterator[Problem]:
    """Configs that Kafka's clients have set and read back, but that do not hold as in Kafka."""
    names: dict[str, list[str]] = {}
    for topic in facts.state.topics.values():
        if topic.kafka_configs:
            settings = replace(topic.settings, min_insync=topic.pending_min_insync or topic.settings.min_insync)
            for difference in differences(topic.kafka_configs, settings):
                names.setdefault(difference, []).append(topic.name)
    found = [f"{difference} in {_some(sorted(topics))}" for difference, topics in sorted(names.items())]
    if found:
        yield Problem("", f"configs that Kafka's clients have set do not hold as in Kafka: {_some(found, '; ')}")


def _some(texts: list[str], separator: str = ", ") -> str:
    more = len(texts) - MAX_KEYS_SHOWN
    return separator.join(texts[:MAX_KEYS_SHOWN]) + (f" and {more:,} more" if more > 0 else "")


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))


def _partitions(number: int) -> str:
    return f"{number:,} partition{'' if number == 1 else 's'}"
