"""Warns if a device's clock differs from the clocks of the nodes to which its outbox uploads. Does no I/O.

Records keep the timestamps that the device gives them, and a device that is often offline may have a wrong clock.
Nobody may read its log, so the difference is also reported to the node, which shows it as a finding. The node's time
comes with the reply to each uploaded batch.

A node reads its clock at some moment between a request and the reply. So the device's clock is wrong only if the node's
time lies outside that span. A slow link or a suspended process makes the span longer, and thus proves less.

A node that is suspended after it has read its clock answers with an old time, which makes the device seem ahead. So
such a result counts only if a later request confirms it. A device whose clock is right sends no request for all this.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

import msgspec

from zbroker.base.units import Address
from zbroker.client.lasting_warning import LastingWarning
from zbroker.client.network.network_client import Body, InFlightRequest, NetworkClient, ReplyOrError
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import ReportOutcomes, ReportOutcomesReply
from zbroker.protocol.timestamps import CLOCK_DIFFERENCE_MAX_MS, describe_clock_lead

REPORT_AGAIN_S = 300.0
"""How often uploads renew the finding, which a node forgets after an hour, or when it restarts."""


class Departure(NamedTuple):
    """A request's node and topic, and when it was sent: in monotonic seconds, and by the device's clock in ms."""

    address: Address
    topic: str
    at: float
    wall: int


class _NodeClock(msgspec.Struct):
    """What is known of the device's clock against one node's clock.

    Attributes:
        lead: by how many ms the device is at least ahead, or behind if negative. 0 unless that is too much.
        seemed_ahead_at: when a reply first showed the device ahead, if no later reply has shown otherwise.
        report_at: from when on the node has to be told of `lead`.
    """

    lead: int = 0
    seemed_ahead_at: float = inf
    report_at: float = inf
    is_asking: bool = False


class ClockCheck:
    """The comparisons of one outbox. `wall_clock` returns the seconds with which the producer stamps its records."""

    def __init__(
        self, network: NetworkClient, wall_clock: Callable[[], float], warning: LastingWarning, timeout: float
    ) -> None:
        self._network = network
        self._wall_clock = wall_clock
        self._warning = warning
        self._timeout = timeout
        self._nodes: dict[Address, _NodeClock] = {}
        self._unanswered = 0

    @property
    def is_reporting(self) -> bool:
        """Whether a report is under way, for which a program that ends should wait. Any thread may ask."""
        return self._unanswered > 0

    def depart(self, address: Address, topic: str, now: float) -> Departure:
        """Returns the times of a request that is about to be sent."""
        return Departure(address, topic, now, self._wall())

    def on_node_time(self, sent: Departure, node_time: int, now: float) -> None:
        """Compares the device's clock with the time that a node has read for the request `sent`.

        Do not pass the time of a duplicate batch, since the node has read that time for an earlier request.
        """
        node = self._nodes.setdefault(sent.address, _NodeClock())
        least, most = sorted((sent.wall - node_time, self._wall() - node_time))
        needs_proof = False
        if least > CLOCK_DIFFERENCE_MAX_MS:
            needs_proof = node.seemed_ahead_at == inf
            if sent.at >= node.seemed_ahead_at:
                self._on_wrong(sent.address, node, least, now)
            node.seemed_ahead_at = min(node.seemed_ahead_at, now)
        else:
            node.seemed_ahead_at = inf
            if most < -CLOCK_DIFFERENCE_MAX_MS:
                self._on_wrong(sent.address, node, most, now)
            elif max(most, -least) <= CLOCK_DIFFERENCE_MAX_MS:
                self._on_right(node, now)
            else:
                return  # the answer took too long to prove anything
        is_report_due = now >= node.report_at and not needs_proof
        if (needs_proof or is_report_due) and not node.is_asking:
            self._ask(sent, node, node.lead if is_report_due else None, now)

    def _wall(self) -> int:
        return int(self._wall_clock() * 1000)

    def _on_wrong(self, address: Address, node: _NodeClock, lead: int, now: float) -> None:
        if abs(lead - node.lead) > CLOCK_DIFFERENCE_MAX_MS:
            node.report_at = now
        node.lead = lead
        sentence = (
            f"this device's clock is {describe_clock_lead(lead)} that of the node at {address}, and records keep the "
            "timestamps that the device gives them; set the clock that is wrong, and give its machine a time server"
        )
        self._warning.note(sentence, now)

    def _on_right(self, node: _NodeClock, now: float) -> None:
        if node.lead:
            node.lead = 0
            node.report_at = now
            self._warning.end("this device's clock agrees with the node's clock again", now)

    def _ask(self, upload: Departure, node: _NodeClock, lead: int | None, now: float) -> None:
        """Reports to a node by how many ms the device's clock is ahead. With None, only asks for the node's time."""
        sent = self.depart(upload.address, upload.topic, now)

        def answered(_request: InFlightRequest, outcome: ReplyOrError, _body: Body, at: float) -> None:
            node.is_asking = False
            if isinstance(outcome, ZBrokerError) and outcome.retriable and lead is not None:
                node.report_at = at  # with the next upload
            if isinstance(outcome, ReportOutcomesReply) and outcome.wall_time is not None:
                self.on_node_time(sent, outcome.wall_time, at)
            self._unanswered -= 1  # last, so that a program does not end between the proof and the report

        if lead is not None:
            node.report_at = now + REPORT_AGAIN_S if lead else inf
        node.is_asking = True
        self._unanswered += 1
        report = ReportOutcomes(topic=upload.topic, clock_lead=lead)
        self._network.send(upload.address, report, answered, now=now, timeout=self._timeout)
