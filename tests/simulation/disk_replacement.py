"""What an operator does in a simulated cluster after a voter's disk has been replaced."""

from __future__ import annotations

from simulation.damage import Damage
from simulation.invariants import Invariants

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.metadata.state import PartitionState, TopicState, cannot_commit
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.timeline import SECOND


class DiskReplacement:
    """Waits until a disk has been replaced, and then runs the commands that the cluster asks for."""

    def __init__(self, cluster: SimulatedCluster, damage: Damage, invariants: Invariants) -> None:
        self._cluster = cluster
        self._damage = damage
        self._invariants = invariants
        self._given_up: set[tuple[str, int, int]] = set()
        cluster.timeline.after(SECOND, self._replace_voter)

    def _replace_voter(self) -> None:
        cluster, voter = self._cluster, self._damage.replaced
        if voter is None:
            cluster.timeline.after(SECOND, self._replace_voter)
            return
        request = messages.ChangeVoters(node=voter, action="replace", request_id="replace")
        operator = SimulatedAdmin("operator", cluster)

        def heard(answer: object) -> None:
            cluster.trace.note("operator", f"hears {answer!r}")
            if isinstance(answer, ZBrokerError):  # the new disk has not been heard of yet
                cluster.timeline.after(SECOND, lambda: operator.request(request, heard))
            elif cluster.machines[voter].has_lost_flushes:
                # Other faults take a disk away only while all replicas are in sync, so nothing may wait for it.
                self._accept_losses(operator)

        operator.request(request, heard)

    def _accept_losses(self, operator: SimulatedAdmin) -> None:
        """Gives up the old disk where it was the only one in sync, once all replicas have reported their logs."""
        for topic in self._invariants.metadata.topics.values():
            for number, state in enumerate(topic.partitions):
                is_stuck = state.needed_disk is not None and not state.elr
                if is_stuck and len(state.log_ends) == len(state.replicas):
                    self._accept_loss(operator, topic, number, state)
        self._cluster.timeline.after(SECOND, lambda: self._accept_losses(operator))

    def _accept_loss(self, operator: SimulatedAdmin, topic: TopicState, number: int, state: PartitionState) -> None:
        epoch = (topic.topic_id, number, state.epoch)
        if epoch in self._given_up:
            return
        self._given_up.add(epoch)
        ledger = self._invariants.committed_log(partition_folder(topic.topic_id, number))
        ledger.given_up = True
        committed = ledger.end
        had_second_copy = cannot_commit(topic, state.isr)

        def heard(answer: object) -> None:
            self._cluster.trace.note("operator", f"hears {answer!r}")
            if isinstance(answer, ZBrokerError):
                self._given_up.discard(epoch)
            elif had_second_copy and ledger.end < committed:
                raise InvariantViolated(
                    f"durability: all below {committed} of {ledger.folder} was on two disks, and after one was given "
                    f"up it ends at {ledger.end}"
                )

        request = messages.AcceptLoss(topic_id=topic.topic_id, partition=number, leader_epoch=state.epoch)
        operator.request(request, heard)
