"""Builds the graph of the console's page "Flow", which shows how records move through the cluster. Pure.

The graph's *parts* are topics and whatever writes or reads them, and its *arrows* lead in the direction of the records.
Nobody declares this graph, so it is inferred from what the nodes know (`Facts`). A part's *mark* is the one state that
the page highlights, such as `stopped` or `behind`. The first mark that is set stays, so the order of the steps in
`Flow.__init__` is their priority. Only `waiting` replaces another mark.

========= ====================================================== ==============================================
part      is known from                                          has stopped if
========= ====================================================== ==============================================
writer    the nodes' memory of who has written where             it has no connection. It is then `gone`
app       its group's offsets, and its tasks' last commits       its group has no member, or a task has failed
view      its group, whose offsets carry its definition          its writer has no connection
bridge    its clients' ids, or its service                       its group has no member; else, as a writer
group     its offsets                                            it has had members, and has none
queue     its declaration                                        jobs wait, and it has no worker
========= ====================================================== ==============================================

A group is *behind* if it has not read records that were there at an earlier look (`earlier_ends`). If a partition ended
at 500 then and ends at 900 now, a group at 400 is behind, and one at 600 is merely busy. A *copy* of a service is its
process on one node.

An app, a view and a bridge with a group keep the id of that group, so a part stays in its place when it stops. A
topic that does not exist is drawn as `missing` while a part needs it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from zbroker.base.text import format_count
from zbroker.client.part_names import APP_PREFIX, BRIDGE_READER_PREFIX, VIEW_PREFIX, parse_bridge_writer
from zbroker.client.records import (
    Finding,
    GroupDescription,
    GroupOffset,
    QueueDescription,
    ServiceDescription,
    TopicDescription,
)
from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.data.views.states import VIEW_FINDINGS, find_views
from zbroker.operations.console.flow_facts import AppFacts, Facts, Position
from zbroker.operations.console.flow_notify import is_notifier, without_helper_groups
from zbroker.operations.console.forms import visible
from zbroker.operations.console.progress import BEHIND_S, Writer
from zbroker.operations.console.views import is_bookkeeping
from zbroker.protocol.messages import NO_TOPICS
from zbroker.protocol.view_notes import is_view_note, summarize_notes
from zbroker.shared.security.rights import ADMIN, ANONYMOUS
from zbroker.shared.topics import NOTIFY_TOPIC_PREFIX

Kind = Literal["writer", "topic", "app", "view", "bridge", "group", "queue"]
Mark = Literal["", "gone", "stopped", "missing", "waiting", "behind", "problem"]

ARCHIVE_PREFIX = f"{BRIDGE_READER_PREFIX}parquet:"
TOPIC_FINDINGS = ("no_leader", "schema_violations")
NOT_CONNECTED = "It is connected to no node."
BEHIND = f"It has been behind for at least {BEHIND_S} s."
MISSING = "The topic does not exist. Restore it or create it again, or change the parts that need it."


class Part(msgspec.Struct, omit_defaults=True):
    """Something that writes, keeps or reads records.

    Attributes:
        detail: where the part runs or writes to, or how many processes it has.
        why: the fact behind `mark`, as a sentence.
        delay: for how long the part has been behind, as a sentence. It may have another mark.
        rate: a topic's records a second.
        waiting: a queue's jobs that no worker has taken.
    """

    id: str
    kind: Kind
    name: str
    detail: str = ""
    mark: Mark = ""
    why: str = ""
    delay: str = ""
    findings: list[Finding] = []
    rate: float | None = None
    waiting: int | None = None

    def set_mark(self, mark: Mark, why: str) -> None:
        """Marks the part, unless it has a mark already."""
        if not self.mark:
            self.mark = mark
            self.why = why


class Arrow(msgspec.Struct, omit_defaults=True):
    """The way of records into a topic, or out of a topic. A figure is None if the cluster does not know it.

    Attributes:
        wrote_ago: seconds since the source's last write.
        pipelines: those of an app that read or write the topic. A record goes through only one of them.
    """

    source: str
    target: str
    rate: float | None = None
    lag: int | None = None
    wrote_ago: float | None = None
    pipelines: list[str] = []


class Flow:
    """The parts by their ids, and the arrows by their sources and targets.

    Attributes:
        overdue: the positions of the readers that are behind. Each reader's first position comes before any second.
    """

    def __init__(self, facts: Facts) -> None:
        self.parts: dict[str, Part] = {}
        self.arrows: dict[tuple[str, str], Arrow] = {}
        self._topics = {topic.name: topic for topic in facts.topics if _is_drawn(topic.name)}
        self._overdue: list[list[Position]] = []
        self._waited_s = facts.waited_s
        self._earlier_ends = facts.earlier_ends
        self._ends_before_pauses = facts.ends_before_pauses
        self._is_whole = facts.is_whole
        """Whether the facts are complete. Only then does the absence of a topic or a writer show that it is gone."""
        self._failing_services = {_service_of(one) for one in facts.findings if one.code == "service_failing"}
        self._running: set[str] = set()
        """The ids of the parts that have a connected writer."""
        self._subjects: dict[tuple[str, str], set[str]] = defaultdict(set)
        """The ids of the parts that a finding means, by the kind of finding and its subject."""
        readers = without_helper_groups(facts.groups)
        groups = {group.name: group for group in readers}
        for topic in self._topics.values():
            self._add_topic(topic)
        for name, app in facts.apps.items():
            self._add_app(name, app, groups.pop(name, None))
        for group in groups.values():
            self._add_group(group)
        for queue in facts.queues:
            self._add_queue(queue)
        for view in find_views(facts.topics, readers, facts.findings):
            if view.state != "waiting":  # no node knows whether such a view has a worker
                self._add_view(view.name)
                if facts.is_whole:
                    self._add_if_missing(self.parts[f"group:{view.name}"], inputs=view.deleted_inputs)
        self._add_writers(facts.writers)
        if facts.is_whole:
            self._note_missing_writers(facts.writers, facts.findings)
        # The copy with the longest wait comes last, and has the last word.
        for copy in sorted(facts.services, key=lambda copy: max(copy.waiting.values(), default=0)):
            self._add_service(copy)
        for group in readers:
            self._mark_if_behind(group)
        if facts.is_whole:
            self._note_missing_topics(facts.apps)
        for finding in facts.findings:
            self._add_finding(finding)
        self.overdue = [one for rank in itertools.zip_longest(*self._overdue) for one in rank if one]

    def _add(self, part_id: str, kind: Kind, name: str) -> Part:
        self._subjects[kind, name].add(part_id)
        return self.parts.setdefault(part_id, Part(part_id, kind, visible(name)))

    def _arrow(self, source: str, target: str) -> Arrow:
        return self.arrows.setdefault((source, target), Arrow(source, target))

    def _shown(self, topics: Iterable[str]) -> list[str]:
        """Returns the ids of those topics that are drawn."""
        return [f"topic:{name}" for name in topics if name in self._topics]

    def _add_if_missing(self, part: Part, *, inputs: Iterable[str] = (), outputs: Iterable[str] = ()) -> None:
        """Draws those of a part's topics that do not exist."""
        for name in filter(self._is_missing, inputs):
            self._arrow(self._missing_topic(name), part.id)
        for name in filter(self._is_missing, outputs):
            self._arrow(part.id, self._missing_topic(name)).rate = 0.0

    def _is_missing(self, topic: str) -> bool:
        is_name = topic != NO_TOPICS and not is_pattern(topic)
        return is_name and topic not in self._topics and _is_drawn(topic)

    def _missing_topic(self, name: str) -> str:
        """Draws a topic as missing, and returns its id."""
        part = self._add(f"topic:{name}", "topic", name)
        part.set_mark("missing", MISSING)
        return part.id

    def _add_topic(self, topic: TopicDescription) -> None:
        part = self._add(f"topic:{topic.name}", "topic", topic.name)
        rates = [partition.records_rate for partition in topic.partitions if partition.records_rate is not None]
        part.rate = sum(rates, 0.0) if len(rates) == len(topic.partitions) else None
        if offline := sum(not partition.leader for partition in topic.partitions):
            part.set_mark("stopped", f"There is no leader for {format_count(offline, 'partition')}.")

    # Readers ---

    def _add_app(self, name: str, app: AppFacts, group: GroupDescription | None) -> None:
        part = self._add(f"group:{name}", "app", name)
        for pipeline in app.pipelines:
            for topic in self._shown(pipeline.inputs):
                self._arrow(topic, part.id).pipelines.append(pipeline.name)
            for topic in self._shown(pipeline.outputs):
                self._arrow(part.id, topic).pipelines.append(pipeline.name)
        if app.error:
            part.set_mark("stopped", f"An error has stopped it: {visible(app.error)}")
        if group is not None:
            part.detail = format_count(len(group.members), "worker")
            self._add_lags(part, group.offsets)
        has_stopped = self._is_whole if group is None else not group.members
        if has_stopped:
            part.set_mark("stopped", "No worker is running.")

    def _add_group(self, group: GroupDescription) -> None:
        offsets = self._inputs(group)
        # Offsets are deleted with their topic, but subscriptions stay.
        subscribed = sorted({topic for one in group.members for topic in one.topics}) if self._is_whole else []
        if not offsets and not any(map(self._is_missing, subscribed)):
            return
        sinks = sorted({one.client for one in group.members if one.client.startswith(BRIDGE_READER_PREFIX)})
        kind: Kind = "view" if _is_view(group) else "bridge" if sinks else "group"
        part = self._add(f"group:{group.name}", kind, group.name)
        if sinks:
            part.detail = visible(", ".join(f"to {sink.removeprefix(BRIDGE_READER_PREFIX)}" for sink in sinks))
        elif is_notifier(group):
            part.detail = "zbroker notify"
        elif group.members:
            part.detail = format_count(len(group.members), "member")
        self._add_lags(part, offsets)
        self._add_if_missing(part, inputs=subscribed)
        if kind != "view" and not group.members and group.epoch > 0:  # some readers commit without ever joining
            part.set_mark("stopped", "No member of its group is running.")

    def _add_view(self, name: str) -> None:
        part = self._add(f"group:{name}", "view", name)
        for topic in self._shown([name]):
            self._arrow(part.id, topic)

    def _inputs(self, group: GroupDescription) -> list[GroupOffset]:
        """Returns a group's offsets in the topics that are drawn. A view's offset in its own topic is no input."""
        own_topic = group.name if _is_view(group) else None
        return [one for one in group.offsets if one.topic in self._topics and one.topic != own_topic]

    def _add_lags(self, part: Part, offsets: Iterable[GroupOffset]) -> None:
        by_topic: dict[str, list[GroupOffset]] = defaultdict(list)
        for one in offsets:
            by_topic[one.topic].append(one)
        for name, own in by_topic.items():
            lags = [one.lag for one in own if one.lag is not None]
            is_known = lags and all(one.high_watermark is not None for one in own)
            for topic in self._shown([name]):
                self._arrow(topic, part.id).lag = sum(lags) if is_known else None

    def _mark_if_behind(self, group: GroupDescription) -> None:
        part = self.parts.get(f"group:{group.name}")
        if part is None or _is_archive(group) or is_notifier(group):  # these let records wait on purpose
            return
        pause = pause_of(group)
        earlier_ends = self._ends_before_pauses.get(pause, {}) if pause else self._earlier_ends
        inputs = self._inputs(group)
        overdue = []
        # A group keeps its offsets in a topic that its members no longer read.
        for one in [one for one in inputs if one.member] or inputs:
            if one.lag is None or one.high_watermark is None:
                continue
            position = Position(one.topic, self._topics[one.topic].id, one.partition, one.high_watermark - one.lag)
            earlier_end = earlier_ends.get((position.topic_id, one.partition)) or 0
            # Kafka's clients commit the offset after their last record, and may so stay one short: at a marker.
            if position.offset + 1 < min(earlier_end, one.high_watermark):
                overdue.append(position)
        if overdue:
            self._overdue.append(overdue)
            part.set_mark("behind", "")
            waited_s = max(self._waited_s.get(position, 0) for position in overdue)
            part.delay = f"It has been behind for {_roughly(waited_s)}." if waited_s > BEHIND_S else BEHIND

    def _add_queue(self, queue: QueueDescription) -> None:
        part = self._add(f"queue:{queue.name}", "queue", queue.name)
        part.waiting = queue.waiting
        part.detail = format_count(queue.workers, "worker")
        for topic in self._shown(queue.topics):
            self._arrow(topic, part.id).rate = self.parts[topic].rate
        if queue.incomplete:
            return
        if queue.waiting and not queue.workers:
            part.set_mark("stopped", "Jobs wait, and no worker is running.")
        arrived = self._arrived_lately(queue.topics)
        if arrived is not None and queue.waiting > arrived:
            part.set_mark("behind", "")
            part.delay = BEHIND

    def _arrived_lately(self, topics: Iterable[str]) -> int | None:
        """Returns how many records some topics have got since `earlier_ends`, or None if that is not known."""
        arrived = 0
        for name in topics:
            if (topic := self._topics.get(name)) is None:
                return None
            for partition in topic.partitions:
                earlier_end = self._earlier_ends.get((topic.id, partition.partition))
                if earlier_end is None or partition.high_watermark is None:
                    return None
                arrived += partition.high_watermark - earlier_end
        return arrived

    # Writers ---

    def _add_writers(self, writers: Iterable[Writer]) -> None:
        owners: dict[str, Part] = {}
        for writer in writers:
            if (part := self._part_of(writer)) is None:
                continue
            owners[part.id] = part
            self._add_if_missing(part, outputs=self._missing_outputs(writer))
            if writer.connections:
                self._running.add(part.id)
            for name, writes in writer.writes.items():
                for topic in self._shown([name]):
                    arrow = self._arrow(part.id, topic)
                    if writes.rate is not None:
                        arrow.rate = (arrow.rate or 0.0) + writes.rate
                    arrow.wrote_ago = writes.ago if arrow.wrote_ago is None else min(arrow.wrote_ago, writes.ago)
        bridges = [(source, topic) for source, topic in self.arrows if self.parts[source].kind == "bridge"]
        bridged = {topic for bridge, topic in bridges if bridge in self._running}
        not_replaced = {bridge for bridge, topic in bridges if topic not in bridged}
        for part in owners.values():
            if part.id in self._running:
                part.detail = part.detail or "running"
            # A bridge without a name becomes another part when its source is changed. So if a running bridge writes to
            # all its topics, it was replaced, and has not stopped.
            elif part.kind == "writer" or (part.id.startswith("unnamed:") and part.id not in not_replaced):
                part.set_mark("gone", NOT_CONNECTED)
            elif part.kind == "view" or not part.id.startswith("group:"):  # the others' groups have members
                part.set_mark("stopped", NOT_CONNECTED)

    def _part_of(self, writer: Writer) -> Part | None:
        """Returns the part that a client belongs to. Adds a part for any other client that has written to a topic."""
        for prefix, kind in ((APP_PREFIX, "app"), (VIEW_PREFIX, "view")):
            part = self.parts.get(f"group:{writer.name.removeprefix(prefix)}")
            if writer.name.startswith(prefix) and part is not None and part.kind == kind:
                return part
        view = writer.name.removeprefix(VIEW_PREFIX)
        topics = [name for name in writer.writes if name in self._topics] or self._missing_outputs(writer)
        if view != writer.name and view in topics:
            return self._add(f"group:{view}", "view", view)  # its offsets were deleted with its inputs, or are hidden
        if not topics:
            return None
        place = writer.address if writer.user == ANONYMOUS.name else f"{writer.user} at {writer.address}"
        bridge = parse_bridge_writer(writer.name)
        if bridge is None:
            part = self._add(f"writer:{place} {writer.name}", "writer", _name_of(writer))
            part.detail = place
            return part
        name = bridge.name or bridge.group
        if bridge.group and (part := self.parts.get(f"group:{bridge.group}")) and part.kind in ("group", "bridge"):
            part.kind = "bridge"
        elif name:  # a service's bridge may move to another machine
            part = self._add(f"bridge:{name} {min(topics)}", "bridge", name)
            if writer.connections or not part.detail:
                part.detail = place
        else:
            part = self._add(f"unnamed:{place} {bridge.source}", "bridge", bridge.source or "no name")
            part.detail = place
        # Findings call a bridge without a name by its sink, which reads like a topic's id.
        for subject in [name] if name else self._shown(topics):
            self._subjects["bridge", subject].add(part.id)
        return part

    def _missing_outputs(self, writer: Writer) -> list[str]:
        """Returns the deleted topics to which a client still tries to write."""
        missing = sorted(filter(self._is_missing, writer.writes))
        bridge = parse_bridge_writer(writer.name)
        if bridge is not None and bridge.name in self._failing_services and writer.writes:
            # A bridge ends without its topic. It may have had other sinks before it was edited.
            latest = min(writer.writes, key=lambda topic: writer.writes[topic].ago)
            return [topic for topic in missing if topic == latest]
        return [topic for topic in missing if writer.connections and topic in writer.missing_topics]

    # Services ---

    def _add_service(self, copy: ServiceDescription) -> None:
        """Ties a service to the parts of its bridges, draws their arrows, and says why they wait."""
        for bridge in sorted({*copy.bridges, *copy.groups}):
            part_ids = self._subjects.get(("bridge", bridge), set())
            if (reader := f"group:{copy.groups.get(bridge, '')}") in self.parts:
                part_ids = {reader}
            if not part_ids and (bridge in copy.waiting or bridge in copy.reads or bridge in copy.writes):
                # It has left no other trace, perhaps because its other end has been down from the start.
                part_ids = {self._add(f"service:{copy.name} {bridge}", "bridge", bridge).id}
            self._subjects["service", copy.name].update(part_ids)
            for part in map(self.parts.__getitem__, part_ids):
                if part.kind == "group" and bridge in copy.bridges:  # its group has no member that would tell
                    part.kind = "bridge"
                self._add_ends(part, copy.reads.get(bridge), copy.writes.get(bridge))
                if bridge in copy.waiting:
                    part.mark = "waiting"  # this explains any other mark
                    part.why = _describe_wait(copy, bridge)

    def _add_ends(self, part: Part, reads: str | None, writes: str | None) -> None:
        inputs, outputs = [reads] if reads else [], [writes] if writes else []
        for topic in self._shown(name for name in self._topics if inputs and matches(inputs, name)):
            self._arrow(topic, part.id)
        for topic in self._shown(outputs):
            self._arrow(part.id, topic)
        if self._is_whole:
            self._add_if_missing(part, inputs=inputs, outputs=outputs)

    # What is missing ---

    def _note_missing_writers(self, writers: Iterable[Writer], findings: Iterable[Finding]) -> None:
        """Adds what follows if the nodes know no writer, as after their restart."""
        written = {topic for writer in writers for topic in self._shown(writer.writes)}
        # A worker that reports why its view fails is running, though it may have no writer.
        reporting = {f"group:{one.subject}" for one in findings if one.code in VIEW_FINDINGS and not one.lacks_worker}
        for part in self.parts.values():
            if part.kind == "topic" and part.id not in written and part.mark != "missing":
                part.detail = "no write is known since its leaders started"
            elif part.kind == "view" and part.id not in self._running and part.id not in reporting:
                part.set_mark("stopped", NOT_CONNECTED)
        for arrow in self.arrows.values():
            if arrow.target.startswith("topic:") and arrow.wrote_ago is None:
                arrow.rate = 0.0

    def _note_missing_topics(self, apps: Mapping[str, AppFacts]) -> None:
        """Explains apps' marks. A missing topic alone is no mark, since an edited app may no longer use it."""
        for name, app in apps.items():
            part = self.parts[f"group:{name}"]
            for pipeline in app.pipelines if part.mark else ():
                self._add_if_missing(part, inputs=pipeline.inputs, outputs=pipeline.outputs)

    # Findings ---

    def _add_finding(self, finding: Finding) -> None:
        kind = "topic" if finding.code in TOPIC_FINDINGS else finding.code.partition("_")[0]
        subjects = [(kind, finding.subject)]
        if kind == "service":  # a service's only bridge has the service's name
            subjects = [(one, _service_of(finding)) for one in ("service", "bridge")]
        parts = [self.parts[one] for one in sorted({one for key in subjects for one in self._subjects.get(key, ())})]
        if finding.code == "service_waiting":  # the other bridges of its file may work
            parts = [part for part in parts if part.mark == "waiting"] or parts
        for part in parts:
            part.findings.append(finding)
            part.set_mark("problem", "")


def _is_drawn(topic: str) -> bool:
    return not is_bookkeeping(topic) and not topic.startswith(NOTIFY_TOPIC_PREFIX)


def _service_of(finding: Finding) -> str:
    return finding.subject.partition("@")[0]


def _describe_wait(copy: ServiceDescription, bridge: str) -> str:
    waited = f"The service {copy.name} on {copy.node} has waited for {_roughly(copy.waiting[bridge])}"
    if reason := copy.waiting_reasons.get(bridge):
        return f"{waited}: {reason}."
    return f"{waited}. `zbroker service describe {copy.name}` has the cause."


def _roughly(seconds: float) -> str:
    """Returns a duration as the console's other pages show it."""
    length, unit = next((one for one in ((86400, "days"), (3600, "h"), (60, "min")) if seconds >= 2 * one[0]), (1, "s"))
    return f"{round(seconds / length)} {unit}"


def _name_of(writer: Writer) -> str:
    """Returns a writer's client id, or what tells the writer from others if nobody has chosen an id."""
    if writer.name not in ("", "zbroker-producer"):
        return writer.name
    return writer.address if writer.user in (ANONYMOUS.name, ADMIN.name) else writer.user


def pause_of(group: GroupDescription) -> float:
    """Returns the seconds of a view's `--every`, and 0 for any other group."""
    return summarize_notes(one.note for one in group.offsets).definition.every / 1000


def _is_archive(group: GroupDescription) -> bool:
    """Returns whether a group is an archive, which commits only when it writes a file."""
    return any(member.client.startswith(ARCHIVE_PREFIX) for member in group.members)


def _is_view(group: GroupDescription) -> bool:
    """Returns whether a group has a view's offsets."""
    return any(is_view_note(one.note) for one in group.offsets)
