"""Puts a bridge together from its settings, checks what can be checked before its first message, and runs it.

A bridge into a topic lets its `Source` listen until a node has answered, and then has it pass messages to a
`TopicWriter`. A bridge out of topics opens its `Sink`, and runs a `TopicReader`. An archive is the exception:
`ParquetSink` reads the topics itself. A bridge from topic to topic counts as a bridge out of topics. Meanwhile, threads
tell the nodes what was dropped or set aside, so that it shows in the cluster's findings.

A record that a table or a topic refuses is set aside in one of three topics for errors:

- the topic that the user has chosen with `--errors-to`;
- without that option, an SQL bridge's *own topic*, which is named after its group. Once that is in use, it also becomes
  the job's `settings.errors_to`. With `--until-end` or `--until`, the bridge stops at such a record instead;
- the *refused topic* of a sink topic, which is named after that topic.

`retry_bridge` is `zbroker bridge --retry`. It delivers the records of these topics once more, and ends.

Two conventions of `BridgeRun` recur. `job.persist` repeats a call while it raises `Away`, which means that the other
side cannot be used now. And a sentence in `job.unfinished` says that the bridge has ended without delivering
everything.
"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import Future, wait
from dataclasses import replace
from typing import Any

from zbroker.base.extras import missing_extra
from zbroker.base.wait_reasons import Reason
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.outcomes import OutcomeReports, Totals, reporting_outcomes
from zbroker.client.records import TopicDescription, TopicPartition
from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.data.bridge.copy.sink import TopicSink
from zbroker.data.bridge.drop_reports import reported_name, reporting_drops
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun, Sink, Stopped
from zbroker.data.bridge.inbound.source import Source
from zbroker.data.bridge.inbound.topic_retry import retry_into_topic
from zbroker.data.bridge.inbound.topic_writer import TopicWriter, describe_for_writing, sink_cluster
from zbroker.data.bridge.outbound.empty_period import explain_empty_period
from zbroker.data.bridge.outbound.first_start import choose_start
from zbroker.data.bridge.outbound.other_members import has_abandoned_partitions
from zbroker.data.bridge.outbound.shared_group import watching_group
from zbroker.data.bridge.outbound.source_watch import watching_source
from zbroker.data.bridge.outbound.topic_reader import TopicReader, wait_for_sink
from zbroker.data.bridge.set_aside.own_topic import find_own_topic, own_topic
from zbroker.data.bridge.set_aside.refused_topic import find_refused_topics
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.data.bridge.speed.pacing import Pace
from zbroker.data.bridge.zeromq.newest_sink import NewestSink
from zbroker.data.bridge.zeromq.pub_sink import PubSink
from zbroker.data.bridge.zeromq.sinks import PushSink, ReqSink
from zbroker.data.bridge.zeromq.sources import PullSource, RepSource, SubSource
from zbroker.errors import ClientClosed, UnknownGroup, UnknownTopic, ZBrokerError
from zbroker.protocol.messages import PartOutcomes, ReportOutcomes
from zbroker.shared.refused_topics import refused_topic

LIBRARIES = {"mqtt": "paho", "parquet": "pyarrow", "sql": "sqlalchemy"}
"""The kinds of end that need the extra of the same name, and what that installs."""


def check_extras(settings: BridgeSettings) -> None:
    """Raises `BridgeError` if a library is missing."""
    kind = settings.outside.kind
    if kind in LIBRARIES and importlib.util.find_spec(LIBRARIES[kind]) is None:
        raise BridgeError(missing_extra("this bridge", kind))


def run_bridge(job: BridgeRun) -> None:
    """Runs a bridge to its end, or until the job is stopped. Raises if it cannot go on."""
    settings = job.settings
    with (
        BatchClient(settings.servers, settings.timeout, key=settings.key) as admin,
        _reporting(job),
        reporting_drops(job),
        contextlib.suppress(Stopped),
    ):
        if settings.source.kind == "topic":
            with watching_source(job, admin):
                _run_out_of_topics(job, admin)
        else:
            _run_into_topic(job, admin)
    # `left_out` says which rows of a view the sink's table still lacks.
    if settings.has_end and job.left_out and not job.unfinished:
        job.unfinished = job.left_out
    is_finite = settings.has_end or settings.source.kind == "parquet"
    if is_finite and job.set_aside and job.settings.errors_to is None and not job.unfinished:
        job.unfinished = (
            f"records that {settings.sink} has refused, and that are in {_places(job)}: {job.set_aside.total()}; "
            "once they fit, deliver them with --retry"
        )


def retry_bridge(job: BridgeRun) -> None:
    """Delivers the records that a bridge has set aside, and ends. Raises if it cannot go on."""
    settings = job.settings
    with BatchClient(settings.servers, settings.timeout, key=settings.key) as admin, contextlib.suppress(Stopped):
        (_retry_into_topic if settings.sink.kind == "topic" else _retry_into_table)(job, admin)
    if job.stopping.is_set():
        job.unfinished = "the retry was stopped; repeat the command for the other records"
    elif job.set_aside:
        job.unfinished = f"records that still do not fit, and are in {_places(job)} again: {job.set_aside.total()}"


def _places(job: BridgeRun) -> str:
    return ", ".join(map(repr, job.set_aside))


def _retry_into_topic(job: BridgeRun, admin: BatchClient) -> None:
    settings = job.settings
    servers, key = sink_cluster(settings)
    with BatchClient(servers, settings.timeout, key=key) as sink:
        own = find_refused_topics(sink, settings.sink.address)
        topics = list(dict.fromkeys(filter(None, [settings.errors_to, *own])))
        if not topics:
            _retry_nothing(job, refused_topic(settings.sink.address))
        for topic in topics:
            job.settings = replace(settings, errors_to=topic)
            retry_into_topic(job, admin)
            if topic != settings.errors_to:
                _report_retry(job, sink, topic)


def _retry_into_table(job: BridgeRun, admin: BatchClient) -> None:
    from zbroker.data.bridge.sql.retry import retry_into_table

    own = str(own_topic(job.settings))
    if job.settings.errors_to is None:
        find_own_topic(job, admin)
    if job.settings.errors_to is None:
        _retry_nothing(job, own)
        return
    retry_into_table(job, admin)
    if job.settings.errors_to == own:
        _report_retry(job, admin, own)


def _retry_nothing(job: BridgeRun, topic: str) -> None:
    problem = f"nothing is retried: there is no topic {topic} to which this user may write"
    # A bridge with a name usually comes from a file of several bridges. `--retry` then runs for each of them, and it is
    # no mistake that some have set nothing aside.
    if not job.name:
        raise BridgeError(f"{problem}; give the --group, --errors-to and --key of the running bridge")
    job.say(problem)


def _report_retry(job: BridgeRun, admin: BatchClient, topic: str) -> None:
    """Ends the cluster's warning about an own or a refused topic, if the retry has left no record there."""
    if not (job.stopping.is_set() or job.set_aside[topic]):
        # A retry without records counts too, since a node may have missed the retry that has delivered them.
        part = PartOutcomes(reported_name(job), retried=max(1, job.messages))
        with contextlib.suppress(ZBrokerError):  # the warning then ends after a day
            admin.report_outcomes([ReportOutcomes(topic=topic, parts=[part])])


@contextlib.contextmanager
def _reporting(job: BridgeRun) -> Iterator[None]:
    """Tells the nodes how many messages are set aside, for the finding `bridge_failing`."""
    settings = job.settings
    if settings.sink.kind not in ("topic", "sql"):
        yield
        return
    name = reported_name(job)
    earlier = job.messages  # the runs before a failure have reported theirs

    def count() -> Totals:
        counts = dict(job.set_aside)
        if (errors_to := job.settings.errors_to) is not None:
            counts.setdefault(errors_to, 0)
        taken = job.messages - earlier + sum(counts.values())
        # The tally counts the delivered and the refused messages by key, but does not tell topics for errors apart.
        keys = job.tally.take() if len(counts) == 1 else None
        totals = {}
        for topic, failed in counts.items():
            # Naming a key makes the nodes warn even of a single record. That is wanted unless the user has chosen the
            # topic with `--errors-to`: without a finding, nobody would know that there is a topic to look into.
            key = job.last_key if topic != settings.errors_to or topic == own_topic(settings) else ""
            totals[topic, name] = PartOutcomes(
                name, taken=taken, malformed=failed, error=job.last_error, rejected_key=key, keys=keys
            )
        return totals

    servers, key = sink_cluster(settings)
    with BatchClient(servers, settings.timeout, key=key) as client, reporting_outcomes(client, OutcomeReports(), count):
        yield


def _run_into_topic(job: BridgeRun, admin: BatchClient) -> None:
    settings = job.settings
    with contextlib.closing(_new_source(job)) as source:
        topic = _listen_until_described(job, source, admin)
        errors = None
        if (errors_to := settings.errors_to) is not None:
            errors = job.persist(lambda: describe_for_writing(admin, errors_to), "cluster")
        admin.close()
        linger_ms = 0 if settings.source.kind == "rep" else 5
        with contextlib.closing(TopicWriter(job, topic, linger_ms=linger_ms, errors=errors)) as writer:
            try:
                _store_until_stopped(job, source, writer)
            except Stopped:
                job.unfinished = f"the last messages were not stored in {settings.sink} within --timeout"
    with contextlib.suppress(ClientClosed):
        writer.check()


def _listen_until_described(job: BridgeRun, source: Source, admin: BatchClient) -> TopicDescription:
    """Returns the sink's topic. A thread waits for the cluster, so that the source can listen meanwhile.

    The source keeps the messages that arrive until then in a buffer in memory (`early_buffer`).
    """
    described: Future[TopicDescription] = Future()
    attempts = itertools.count()

    def describe() -> TopicDescription:
        has_waited = next(attempts) > 0
        while not job.stopping.is_set():
            try:
                return describe_for_writing(admin, job.settings.sink.address)
            except UnknownTopic as error:
                if not has_waited:
                    raise
                # A cluster that was away may be about to be restored, and ending now would lose the buffered messages.
                job.wait_out(Away(str(error), Reason("no_topic", job.settings.sink.address)), "no topic")
        raise Stopped

    def ask() -> TopicDescription:
        topic = describe()
        source.ask_cluster(admin)
        return topic

    def wait_for_cluster() -> None:
        try:
            described.set_result(job.persist(ask, "cluster"))
        except Exception as error:
            described.set_exception(error)

    threading.Thread(target=wait_for_cluster, name="zbroker-bridge-start", daemon=True).start()
    while not described.done():
        try:
            if not source.listen():
                wait([described], TICK_S)
        except Away as error:
            job.wait_out(error)
    job.waits.on_success("no topic")
    return described.result()


def _store_until_stopped(job: BridgeRun, source: Source, writer: TopicWriter) -> None:
    source.open(writer)
    while not job.stopping.is_set():
        try:
            source.step()
        except Away as error:
            job.wait_out(error)
        writer.check()
    source.finish()


def _new_source(job: BridgeRun) -> Source:
    kind = job.settings.source.kind
    if kind == "mqtt":
        from zbroker.data.bridge.mqtt.source import MqttSource

        return MqttSource(job)
    if kind == "parquet":
        from zbroker.data.bridge.parquet.source import ParquetSource

        with job.calling("source"):
            return ParquetSource(job)
    return {"sub": SubSource, "pull": PullSource, "rep": RepSource}[kind](job)


def _run_out_of_topics(job: BridgeRun, admin: BatchClient) -> None:
    settings = job.settings
    topics = job.persist(lambda: _check_source(settings, admin), "cluster")
    if settings.sink.kind == "parquet":
        from zbroker.data.bridge.parquet.sink import ParquetSink

        if not topics:
            _warn_of_no_topic(job)
        ParquetSink(job, admin).run()
        return
    start = job.persist(lambda: choose_start(settings, admin, topics), "cluster")
    read: set[TopicPartition] = set()
    while True:
        read.update(_deliver(job, admin, topics, start))
        if job.stopping.is_set() or job.unfinished:
            return
        if settings.group is None:
            explain_empty_period(job, admin, topics)
            return
        if not has_abandoned_partitions(job, admin, topics, read):
            return
        job.say(f"a member has left the group {settings.group!r} with unread partitions; this bridge reads them")
        if settings.speed is not None:
            # `--speed` releases records by a clock that runs through their timestamps. That clock has already passed
            # the records of the abandoned partitions, which would all be sent at once.
            job.pace = Pace(settings.speed)


def _deliver(job: BridgeRun, admin: BatchClient, topics: list[str], start: Any) -> list[TopicPartition]:
    """Delivers records until the end, or until the job is stopped. Returns the partitions that the bridge had then."""
    settings = job.settings
    sink = _new_sink(job, admin)
    try:
        wait_for_sink(job, lambda: sink.open(topics))
        if not topics:
            _warn_of_no_topic(job)
        if isinstance(sink, PubSink) and settings.last_values:
            start = sink.load_last_values() or "earliest"
        reader = TopicReader(job, admin, sink, start, lambda: _warn_if_missing(job, admin))
    except (Stopped, ZBrokerError):
        sink.close()
        raise
    with watching_group(job, admin):
        return reader.run()


def _check_source(settings: BridgeSettings, admin: BatchClient) -> list[str]:
    """The topics that the source has now. Raises if one is missing, or the user may not read it or use the group."""
    name = settings.source.address
    if is_pattern(name):
        topics = [topic.name for topic in admin.topics() if matches([name], topic.name)]
    else:
        with_leader = [part.partition for part in find_topic(admin, name).partitions if part.leader]
        admin.offsets(name, partitions=with_leader[:1] or [0])
        topics = [name]
    if settings.group is not None:
        with contextlib.suppress(UnknownGroup):
            admin.committed(settings.group)
    return topics


def _warn_if_missing(job: BridgeRun, admin: BatchClient) -> None:
    with contextlib.suppress(UnknownTopic):
        if _check_source(job.settings, admin):
            return
    _warn_of_no_topic(job)


def _warn_of_no_topic(job: BridgeRun) -> None:
    job.warn(f"there is no topic {job.settings.source.address!r}; the bridge waits until one is created")


def _new_sink(job: BridgeRun, admin: BatchClient) -> Sink:
    kind = job.settings.sink.kind
    if kind == "topic":
        return TopicSink(job, admin)
    if kind == "mqtt":
        from zbroker.data.bridge.mqtt.sink import MqttSink

        return MqttSink(job)
    if kind == "sql":
        from zbroker.data.bridge.sql.sink import SqlSink

        return SqlSink(job, admin)
    if kind == "pub":
        return NewestSink(job) if job.settings.newest else PubSink(job, admin)
    return {"push": PushSink, "req": ReqSink}[kind](job)
