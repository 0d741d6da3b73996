"""Implements `zbroker app run --afresh`: discards an app's state and results, so that it computes them again.

That is needed after an edit which does not fit the stored state, or which corrects wrong results. Resetting only the
state would leave the old results in the output topics, beside the new ones. `FreshStart` first checks that nothing
would be lost: the input that the app has processed must still exist, and the outputs must have only the app's own
records, which it knows by their producer ids. Only then does `apply` delete anything.

The app's *registry* is a topic with a *registration* for each pipeline, which lists the pipeline's internal topics and
the offsets at which it has started. `apply` marks the registrations, deletes the internal topics, empties the outputs
(`emptying`), and registers the pipelines as discarded last. In between, the app refuses to start, so an interruption
can neither double results nor leave them out. The same command then finishes the work.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial

import msgspec

from zbroker.base.text import command_line, format_count
from zbroker.errors import InvalidApp, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.streams.admin import AppAdmin
from zbroker.streams.emptying import Output
from zbroker.streams.task import flaws
from zbroker.streams.task.edits import WAY_TO_KEEP
from zbroker.streams.task.partition import partitions_of
from zbroker.streams.task.progress import InputOffset
from zbroker.streams.task.restored_inputs import carry_offsets
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline, internal_topic
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.lost_input import expired_topics, first_processed, incomplete_inputs
from zbroker.streams.worker.own_records import read_writers, remember_writers, task_writers
from zbroker.streams.worker.registry import (
    REGISTRY,
    PipelineEntry,
    check_topics,
    commit_logs,
    read_registry,
    write_record,
)


class FreshStart:
    """What `--afresh` would do. Making this plan changes nothing.

    Raises:
        InvalidApp: a worker runs, processed input has expired, or an output may have another program's records.
        ZBrokerError: the program could not start afterwards, or the user lacks a right.
    """

    def __init__(self, admin: AppAdmin, pipelines: list[Pipeline]) -> None:
        self._admin = admin
        self._host = host = ClusterHost(admin)
        self._pipelines = pipelines
        self._app = pipelines[0].app
        self._registry_topic = internal_topic(self._app, REGISTRY)
        self._written = sorted({topic for pipeline in pipelines for topic in pipeline.outputs})
        self._registry: dict[str, PipelineEntry] = {}
        self._internal: list[str] = []
        self._topics = check_topics(host, pipelines)
        for pipeline in pipelines:
            flaws.refuse(pipeline, self._topics)  # without its state, it could not start again
        with contextlib.suppress(UnknownTopic):  # the app has never run
            self._registry = read_registry(host, self._app)
            self._internal = admin._topics_of_stopped(self._app)
        logs = commit_logs(self._app, self._registry.values())
        self._writers = host.call(partial(read_writers, self._registry_topic, logs))
        self._outputs = host.call(self._inspect_outputs)
        self._counts: Counter[str] = Counter()
        for output in self._outputs:
            self._counts[output.topic.name] += output.count
        self._reset = self._find_reset()
        if expired := host.call(self._find_expired):
            raise self._lacks_input(min(expired))
        for topic in sorted({output.topic.name for output in self._outputs if not output.is_empty}):
            admin.check_manage_right(topic)

    async def _inspect_outputs(self, scheduler: Scheduler) -> list[Output]:
        tables = {pipeline.output: pipeline.table for pipeline in self._pipelines}
        partitions = await partitions_of(scheduler, self._written)
        outputs = [Output(one.topic, one.number, tables.get(one.topic.name, b"")) for one in partitions]
        for output in outputs:
            await output.inspect(set(self._writers), scheduler)
        return outputs

    def _find_reset(self) -> list[Pipeline]:
        """Returns the pipelines whose outputs have results from before a reset, which may stem from any record."""
        if any(entry.is_emptying for entry in self._registry.values()):
            return []  # an interrupted `apply` has deleted the tasks, after this check
        present = self._host.call(partial(task_writers, commit_logs(self._app, self._registry.values())))
        topics = {output.topic.name for output in self._outputs if output.writers.difference(present)}
        return [pipeline for pipeline in self._pipelines if pipeline.outputs & topics]

    async def _find_expired(self, scheduler: Scheduler) -> set[str]:
        """Returns the inputs that have lost processed records."""
        needed: list[InputOffset] = []
        for entry in (entry for entry in self._registry.values() if not entry.is_temporary):
            needed += await first_processed(commit_logs(self._app, [entry]), entry.starts, scheduler)
        expired = await expired_topics(needed, scheduler)
        for pipeline in self._reset:
            expired |= await incomplete_inputs(pipeline, scheduler)
        return expired.difference(self._written)

    def _lacks_input(self, topic: str) -> InvalidApp:
        return InvalidApp(
            f"records of {topic} that app {self._app} has processed are gone, so --afresh cannot compute all results "
            f"again; {WAY_TO_KEEP}. To give them up, run `{command_line('app reset', self._app)}`, and write to new "
            "topics and SQL tables"
        )

    def changes(self) -> list[str]:
        """Returns a line for each thing that `apply` discards."""
        states = [f"the state of pipeline {name}" for name in sorted(self._registry)]
        return states + [f"{format_count(count, 'record')} in topic {name}" for name, count in (+self._counts).items()]

    def warnings(self) -> Iterator[str]:
        """Yields a warning for each topic whose readers will not learn that its results are void, and each queue."""
        topics = {output.topic.name for output in self._outputs if not output.withdraws_all}
        readers: dict[str, set[str]] = {}
        for group in self._admin.groups() if topics else ():
            with contextlib.suppress(ZBrokerError):  # a group may be gone by now, or be hidden from this user
                for offset in self._admin.committed(group.name):
                    if offset.topic in topics and group.name != self._app:
                        readers.setdefault(offset.topic, set()).add(group.name)
        for topic, groups in sorted(readers.items()):
            yield (
                f"the readers of {topic} ({', '.join(sorted(groups))}) keep the results that they have read, and get "
                "the new results too; give them new tables or archive folders. Results of windows are taken back if "
                "you first change .to() to .to_table()"
            )
        for queue in self._admin.declared_queues():
            for topic in filter(self._counts.get, queue.topics):
                yield (
                    f"queue {queue.name} gets a job for each new result in {topic}, so its workers repeat finished "
                    "jobs; to avoid that, write to a new topic"
                )

    def apply(self) -> None:
        """Discards the state, and empties the outputs."""
        if not self._internal:
            return
        host = self._host
        producer_id = host.call(_new_producer_id)
        host.call(partial(remember_writers, self._registry_topic, [*self._writers, producer_id]))
        entries = self._with_starts()
        for name in self._registry:
            self._register(name, msgspec.structs.replace(entries[name], is_emptying=True))
        for topic in self._admin._topics_of_stopped(self._app):
            if topic != self._registry_topic:
                self._admin.delete_topic(topic)
        for output in self._outputs:
            host.call(partial(output.empty, producer_id))
        for name, entry in entries.items():
            self._register(name, msgspec.structs.replace(entry, is_discarded=True, is_emptying=False))
        self._admin._forget_lag(self._app)

    def _register(self, name: str, entry: PipelineEntry) -> None:
        write_record(self._host, self._registry_topic, 0, name.encode(), msgspec.json.encode(entry))

    def _with_starts(self) -> dict[str, PipelineEntry]:
        """Returns the registrations with the offsets at which the pipelines have to begin again.

        Without these offsets, a program with `start="latest"` would skip the input that it has processed before.
        """
        starts: dict[str, dict[int, int]] = {}
        for entry in self._registry.values():
            for topic_id, offsets in carry_offsets(entry.starts, self._topics.values()).items():
                earlier = starts.get(topic_id, offsets)
                starts[topic_id] = {number: min(at, earlier.get(number, 0)) for number, at in offsets.items()}
        entries = dict(self._registry)
        for pipeline in self._pipelines:
            entry = entries.get(pipeline.name, PipelineEntry("", {}, {}, starts))
            inputs = [self._topics[source.topic] for source in pipeline.sources if source.topic in self._topics]
            zeros = {topic.topic_id: dict.fromkeys(range(len(topic.partitions)), 0) for topic in inputs}
            stored = {} if pipeline in self._reset else entry.starts | carry_offsets(entry.starts, inputs)
            entries[pipeline.name] = msgspec.structs.replace(entry, starts=zeros | stored)
        return entries


async def _new_producer_id(scheduler: Scheduler) -> int:
    return int((await scheduler.request(messages.InitProducerId())).producer_id)
