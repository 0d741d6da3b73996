"""What happens in a simulated cluster, in words: a line for each message, request, reply and decision.

`SHOWN` says which of them are told, and which of their fields. Left out as well are fields that have their default,
heartbeats that say nothing new, and the system's own topics.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from simulation.invariants import Invariants

from zbroker.core.broker.interfaces import RequestContext
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.metadata import records
from zbroker.protocol import frames, messages
from zbroker.protocol import peer_messages as peers
from zbroker.protocol.batch import Buffer, decode_records, iter_batches
from zbroker.shared.topics import is_internal
from zbroker.testing.simulator.cluster import Process
from zbroker.testing.simulator.disk_logs import DiskLog, StoredBatch

SHOWN: dict[type[msgspec.Struct], str] = {
    # between nodes
    peers.VoteRequest: "epoch last_epoch log_end pre_vote",
    peers.VoteReply: "epoch granted pre_vote",
    peers.ConnectionsRefused: "nodes",
    peers.AppendEntries: "epoch base_offset prev_epoch probe high_watermark",
    peers.AppendEntriesReply: "epoch status written flushed log_epoch log_end",
    peers.ChangeIsr: "epoch isr",
    peers.ReportLogEnds: "logs",
    peers.RegisterNode: "",
    # in the metadata log
    records.NodeRegistered: "node",
    records.NodeFenced: "node reason",
    records.TopicCreated: "replicas",
    records.LeaderChanged: "leader epoch isr unclean",
    records.IsrChanged: "isr",
    records.ReplicasChanged: "replicas target",
    records.UncleanRecoveryStarted: "epoch last_known_isr",
    records.LogEndReported: "node log_end last_epoch",
    records.UncleanLeaderElected: "leader epoch end lost_from",
    records.VotersChanged: "voters",
    records.VoterReplacementChanged: "node",
    # with clients
    messages.ErrorReply: "code outcome_unknown",
    messages.InitProducerId: "",
    messages.Produce: "",
    messages.ProduceReply: "base_offset duplicate",
    messages.Fetch: "offset",
    messages.FetchReply: "next_offset",
    messages.Push: "",
    messages.GroupHeartbeat: "member_epoch owned",
    messages.GroupHeartbeatReply: "member_epoch assignment",
    messages.CommitOffsets: "offsets",
    messages.CreateTopic: "name",
    messages.CreateTopicReply: "",
    messages.ReassignPartitions: "nodes",
    messages.ChangeVoters: "action node",
}
"""Messages and metadata records that are told, each with the fields that are."""


class EventLog(Invariants):
    """The invariants, and a line for everything that they are shown.

    Attributes:
        lines: what has happened.
    """

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self._latest: dict[tuple[str, type], str] = {}
        """What each said last to each other, by the message's type."""
        self._topics: dict[str, str] = {}
        self._decided: set[tuple[int, int]] = set()
        """Offsets and epochs of the metadata records that were told."""

    def add(self, who: str, what: str) -> None:
        """Adds a line, unless it is the same as the last one."""
        line = f"{who:<11} {what}"
        if self.lines[-1:] != [line]:
            self.lines.append(line)

    # What is seen ---

    def on_start(self, process: Process) -> None:
        """See `Observer`."""
        super().on_start(process)
        self.add(process.name, "starts")

    def on_end(self, process: Process, how: str) -> None:
        """See `Observer`."""
        super().on_end(process, how)
        self.add(process.name, f"ends: {how}")

    def on_write(self, process: Process, copy: DiskLog, added: list[StoredBatch], cut: int) -> None:
        """See `Observer`."""
        super().on_write(process, copy, added, cut)
        if cut >= 0:
            names = {partition_folder(topic_id, 0): f"{name}/0" for topic_id, name in self._topics.items()}
            self.add(process.name, f"truncates {names.get(copy.folder, copy.folder)} to {cut}")

    def on_peer_message(self, process: Process, node: str, lane: str, content: Sequence[Buffer]) -> None:
        """See `Observer`."""
        super().on_peer_message(process, node, lane, content)
        message = peers.decode(bytes(content[1]))
        if isinstance(message, peers.Bundle):
            for append, batches in peers.unbundle(message, content[2:]):
                self._add_message(process.name, node, append, batches)
        elif isinstance(message, peers.BundleReply):
            for reply in message.replies:
                self._add_message(process.name, node, reply)
        elif isinstance(message, peers.ForwardedRequest):
            self._add_message(process.name, node, message.request)
        elif not isinstance(message, peers.AppendEntries | peers.AppendEntriesReply) or message.topic_id:
            self._add_message(process.name, node, message, content[2:])
        elif isinstance(message, peers.AppendEntries):
            self._add_decisions(process.name, content[2:])

    def on_request(self, process: Process, route: bytes, head: bytes) -> None:
        """See `Observer`."""
        super().on_request(process, route, head)
        self._add_message(_client(route), process.name, frames.decode_request(head))

    def on_reply(self, process: Process, to: RequestContext, message: messages.Reply, body: Buffer | None) -> None:
        """See `Observer`."""
        super().on_reply(process, to, message, body)
        self._add_message(process.name, _client(to.client), message, [] if body is None else [body])

    def on_push(self, process: Process, subject: bytes, head: messages.Push, batch: Buffer | None) -> None:
        """See `Observer`."""
        super().on_push(process, subject, head, batch)
        if batch is not None and process.has_subscribers(subject):
            self._add_message(
                process.name, "*", messages.Push(topic_id=head.topic_id, partition=head.partition), [batch]
            )

    # Words ---

    def _add_message(self, sender: str, receiver: str, message: Any, batches: Sequence[Buffer] = ()) -> None:
        """A message, unless it is a heartbeat, or says what the last one of its type said."""
        if type(message) not in SHOWN or is_internal(self._topics.get(getattr(message, "topic_id", ""), "")):
            return
        if isinstance(message, peers.AppendEntries) and not batches and not message.probe:
            return
        what = " ".join([self._describe(message), *(_show_record(record) for _, _, record in _records(batches))])
        about = (f"{sender} -> {receiver}", type(message))
        if isinstance(message, messages.Produce) or self._latest.get(about) != what:
            self._latest[about] = what
            self.add(about[0], what)

    def _add_decisions(self, controller: str, batches: Sequence[Buffer]) -> None:
        """What the controller writes into the metadata log: once, though it goes to several nodes."""
        for offset, epoch, (_, _, value, _) in _records(batches):
            if (offset, epoch) in self._decided:
                continue
            self._decided.add((offset, epoch))
            record = records.decode(value) if value else None
            if isinstance(record, records.TopicCreated):
                self._topics[record.topic_id] = record.name
            if record is None:
                self.add(controller, f"metadata {offset}: begins epoch {epoch}")
            elif type(record) in SHOWN and not is_internal(self._topics.get(getattr(record, "topic_id", ""), "")):
                self.add(controller, f"metadata {offset}: {self._describe(record)}")

    def _describe(self, message: msgspec.Struct) -> str:
        """A message's type, its partition, and the fields that `SHOWN` names."""
        words = [type(message).__name__]
        topic = self._topics.get(getattr(message, "topic_id", None) or "")
        if topic is not None:
            words.append(f"{topic}/{message.partition}" if hasattr(message, "partition") else topic)
        defaults = {field.name: field.default for field in msgspec.structs.fields(message)}
        for name in SHOWN[type(message)].split():
            value = getattr(message, name)
            if value is True:
                words.append(name)
            elif value != defaults[name] and value not in ([], None):
                words.append(f"{name}={self._show(value)}")
        return " ".join(words)

    def _show(self, value: Any) -> str:
        if isinstance(value, messages.TopicPartitions):
            return ",".join(f"{value.topic}/{number}" for number in value.partitions)
        if isinstance(value, messages.GroupOffset):
            return f"{value.topic}/{value.partition}:{value.offset}"
        if isinstance(value, peers.LogEnd):
            return f"{self._topics[value.topic_id]}/{value.partition}:{value.log_end}"
        if isinstance(value, list | tuple | dict):
            return ",".join(map(self._show, value))
        return str(value)


def _records(batches: Sequence[Buffer]) -> Iterator[tuple[int, int, Any]]:
    """Offset, epoch and (timestamp, key, value, headers) of each record."""
    for batch in batches:
        for at, header in iter_batches(batch):
            for offset, record in enumerate(decode_records(batch, at, header), header.base_offset):
                if record is not None:
                    yield offset, header.leader_epoch, record


def _show_record(record: Any) -> str:
    _, key, value, _ = record
    text = "null" if value is None else value.decode()
    return text if key is None else f"{key.decode()}={text}"


def show_log(segments: Sequence[Buffer]) -> str:
    """A log's records as offset:record, by epoch."""
    by_epoch: dict[int, list[str]] = {}
    for offset, epoch, record in _records(segments):
        by_epoch.setdefault(epoch, []).append(f"{offset}:{_show_record(record)}")
    return ", ".join(f"epoch {epoch}: {' '.join(found)}" for epoch, found in by_epoch.items()) or "nothing"


def _client(route: bytes) -> str:
    return route.decode().partition("#")[0]
