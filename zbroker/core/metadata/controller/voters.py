"""Decides how the voters of the metadata log change: by command, by the nodes' files, or because a node is removed.

Each change adds or removes one voter, and must be committed before the next one. Every majority of the old voters then
overlaps every majority of the new ones, so two controllers cannot be elected at once. `MetadataQuorum.propose` ensures
the order: `caught_up` is empty until the last change is committed. A change also waits until a majority of the new
voters has all committed metadata, since the cluster could otherwise commit nothing more.

A voter is a node and its disk, because its log and its votes are on that disk. So a node with a new, empty disk is not
a voter. To replace a voter's disk, the controller removes the voter, waits until the new disk has copied the metadata
log, and adds it. The metadata keep the progress, so a new controller can continue.

Every function is pure. The decisions take the metadata, and return the records to append to the metadata log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from zbroker.core.metadata.records import MetadataRecord, VoterRemoved, VoterReplacementChanged, VotersChanged
from zbroker.core.metadata.state import ClusterState
from zbroker.core.replication.high_watermark import is_majority
from zbroker.errors import InvalidRequest, NotReady
from zbroker.protocol.messages import ChangeVoters
from zbroker.shared.placement.machines import spare_voter_machines


def change_voters(
    state: ClusterState, request: ChangeVoters, disks: Mapping[str, str], caught_up: Collection[str]
) -> list[MetadataRecord]:
    """Changes the voters by command. Returns no records if there is nothing to change.

    Args:
        disks: the disk ids of all linked nodes, this one included, by node name.
        caught_up: the nodes that have all committed metadata, voters or not, the leader included. Empty while a change
            of voters is not committed.

    Raises:
        InvalidRequest: the change is not possible; the sentence says why.
        NotReady: the change is not possible yet; ask again.
    """
    node, voters, replacing = request.node, state.voters, state.replacing_voter
    if node not in voters and node not in state.nodes and node not in disks:
        raise InvalidRequest(f"there is no node {node!r}; the voters are {', '.join(sorted(voters))}")
    if replacing not in (None, node):
        raise InvalidRequest(f"voter {replacing} is being replaced: start it on its new disk, or remove it first")
    match request.action:
        case "add":
            records = _add(state, node, disks, caught_up)
        case "remove":
            records = _remove(state, node)
        case "replace":
            records = _replace(state, node, disks)
    for record in records:
        if isinstance(record, VotersChanged) and not is_majority(caught_up, record.voters):
            absent = sorted(record.voters.keys() - set(caught_up))
            raise NotReady(
                f"of the voters {', '.join(sorted(record.voters))} there would be no majority that is up and caught "
                f"up: {', '.join(absent)} {'is' if len(absent) == 1 else 'are'} not"
            )
    return records


def _add(state: ClusterState, node: str, disks: Mapping[str, str], caught_up: Collection[str]) -> list[MetadataRecord]:
    voters = state.voters
    if node in voters:
        if voters[node] == disks.get(node, voters[node]):
            return []
        raise InvalidRequest(f"{node} votes with another disk: replace the voter")
    if node not in disks or node not in caught_up:
        raise NotReady(f"{node} has not caught up with the metadata yet; ask again in a moment")
    return [VotersChanged({**voters, node: disks[node]})]


def _remove(state: ClusterState, node: str) -> list[MetadataRecord]:
    records: list[MetadataRecord] = []
    if node not in state.removed_voters:
        records.append(VoterRemoved(node))
    if state.replacing_voter == node:
        return [*records, VoterReplacementChanged(None)]
    if node not in state.voters:
        return records
    if len(state.voters) == 1:
        raise InvalidRequest(f"{node} is the only voter: add another before it goes")
    return [*records, VotersChanged(_without(state.voters, node))]


def _replace(state: ClusterState, node: str, disks: Mapping[str, str]) -> list[MetadataRecord]:
    voters = state.voters
    if state.replacing_voter == node:
        return []
    if node not in voters:
        raise InvalidRequest(f"{node} is not a voter: add it")
    if disks.get(node) == voters[node]:
        raise InvalidRequest(f"{node} is up on the disk that votes: there is nothing to replace")
    if len(voters) == 1:
        raise InvalidRequest(f"{node} is the only voter: no other node has the cluster's metadata")
    return [VoterReplacementChanged(node), VotersChanged(_without(voters, node))]


def continue_replacement(
    state: ClusterState, disks: Mapping[str, str], caught_up: Collection[str]
) -> list[MetadataRecord]:
    """Does the next step of a voter's replacement, if it is possible. The controller calls this regularly.

    Args:
        disks, caught_up: as for `change_voters`.
    """
    node = state.replacing_voter
    if node is None or node in state.voters or node not in disks or node not in caught_up:
        return []
    voters = {**state.voters, node: disks[node]}
    return [VotersChanged(voters)] if is_majority(caught_up, voters) else []


def missing_voters(state: ClusterState, named: Collection[str]) -> list[str]:
    """The voters in the nodes' files that are not voters yet; none if more voters would not help.

    For example, a second voter does not help: two voters survive no failure, just like one, and fail twice as often.
    Nor do voters that give one machine so many votes that the cluster can lose fewer machines.

    Args:
        named: the voters in the files.
    """
    excluded = {*state.voters, *state.removed_voters, *state.leaving}
    missing = [node for node in named if node not in excluded]
    now = len(state.voters)
    if (now + len(missing) - 1) // 2 <= (now - 1) // 2:
        return []
    machines = state.machines()
    if spare_voter_machines(machines, [*state.voters, *missing]) < spare_voter_machines(machines, state.voters):
        return []
    return missing


def add_configured_voter(
    state: ClusterState, configured: Mapping[str, Collection[str]], disks: Mapping[str, str], caught_up: Collection[str]
) -> list[VotersChanged]:
    """Adds the next voter that all nodes' files name, for example after one node became three.

    The controller calls this regularly. It never removes a voter. While a node is down, its file may have changed, so
    nothing is done.

    Args:
        configured: the voters in the file of each linked node, this one included, by node name.
        disks, caught_up: as for `change_voters`.
    """
    named = {tuple(sorted(configured.get(node, ()))) for node in state.nodes}
    if len(named) != 1 or state.replacing_voter is not None:
        return []
    missing = missing_voters(state, named.pop())
    if not missing or not all(map(state.is_up, [*state.nodes, *missing])):
        return []
    if any(disks.get(node) != state.nodes[node].disk_id for node in missing):
        return []
    if not {*missing, *state.voters} <= set(caught_up):
        return []
    return [VotersChanged({**state.voters, missing[0]: disks[missing[0]]})]


def voters_without(state: ClusterState, leaving: Sequence[str]) -> list[str]:
    """Returns the voters once the leaving nodes have handed over their votes."""
    voters = set(state.voters)
    for node in leaving:
        if node in voters and (successor := _successor(state, voters, node, leaving)):
            voters.add(successor)
        voters.discard(node)
    return sorted(voters)


def hand_over_vote(
    state: ClusterState, node: str, disks: Mapping[str, str], caught_up: Collection[str]
) -> list[MetadataRecord]:
    """Adds a leaving voter's successor, or else removes the voter. Returns no records if that has to wait.

    Args:
        disks, caught_up: as for `change_voters`.
    """
    successor = _successor(state, state.voters, node, state.leaving)
    request = ChangeVoters(node=successor, action="add") if successor else ChangeVoters(node=node, action="remove")
    try:
        return change_voters(state, request, disks, caught_up)
    except (InvalidRequest, NotReady):
        return []


def _successor(state: ClusterState, voters: Collection[str], node: str, leaving: Collection[str]) -> str | None:
    """Returns the node that gets a voter's vote: on a machine without another voter, and in the same rack if possible.

    An even number of voters survives no more failures than one voter fewer, so it needs no successor. That also tells a
    new controller that the successor has been added.
    """
    if node not in voters or len(voters) % 2 == 0:
        return None
    machines, racks = state.machines(), state.racks()
    taken = {machines.get(voter) for voter in voters if voter != node}
    candidates = [
        each for each in state.nodes if state.is_up(each) and each not in leaving and machines[each] not in taken
    ]

    def order(each: str) -> tuple[bool, bool, int, str]:
        return racks[each] != racks[node], each in state.removed_voters, state.leader_rank(each), each

    return min(candidates, key=order, default=None)


def _without(voters: Mapping[str, str], node: str) -> dict[str, str]:
    return {name: disk for name, disk in voters.items() if name != node}
