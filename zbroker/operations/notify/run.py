"""Runs one process, or *copy*, of `zbroker notify`, which sends the cluster's problems and alarm records to people.

Each URL to send to and each reader of topics has a thread. The main thread *probes* every few seconds: it asks the
cluster for its findings, combines them with what the readers have seen into one `Observation`, and gives that to each
URL's `Sender`. A URL that fails is itself a problem, which the other URLs are told of.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from time import monotonic

from zbroker.base.service_reports import NAME_VARIABLE, REPORTS_VARIABLE, Wait, encode_report
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.causes import needs_services
from zbroker.client.lasting_warning import LastingWarning, grace_for
from zbroker.client.records import ClusterDescription, ServiceDescription
from zbroker.errors import Forbidden, UnknownTopic, ZBrokerError
from zbroker.operations.notify.alarm_groups import AlarmGroups
from zbroker.operations.notify.alarm_reader import AlarmReader
from zbroker.operations.notify.context import Context
from zbroker.operations.notify.destination import Destination
from zbroker.operations.notify.heartbeat import Heartbeat
from zbroker.operations.notify.problems import (
    SERVICE_WAITING,
    Observation,
    combine,
    has_findings,
    observe_cluster,
    observe_flaw,
    observe_outage,
    observe_topic,
    observe_url,
)
from zbroker.operations.notify.readers import SilenceReader, TopicReader
from zbroker.operations.notify.reporting_nodes import RECOVERED_STATES, ReportingNodes
from zbroker.operations.notify.sender import Sender
from zbroker.operations.notify.view_reader import ViewReader

STOP_TIMEOUT_S = 10.0
"""How long deliveries and commits that are under way get at the end."""


class Notifier:
    """One copy of the command."""

    def __init__(self, context: Context, destinations: Sequence[Destination]) -> None:
        settings = context.settings
        self._context = context
        self._host = socket.gethostname()
        self._reporting_nodes = ReportingNodes()
        self._reported: dict[Sender, tuple[int, Wait | None]] = {}
        self._flaws = [observe_flaw(destination.id, destination.flaw) for destination in destinations]
        url_ids = [destination.id for destination in destinations]
        self._senders = [Sender(context, destination, url_ids) for destination in destinations]
        self._silence_readers = [SilenceReader(context, topic) for topic in settings.silent]
        self._readers: list[TopicReader] = list(self._silence_readers)
        # A service that ended would report nothing else either.
        may_end = not os.environ.get(NAME_VARIABLE)
        self._view_readers = [ViewReader(context, view, may_end=may_end) for view in settings.views]
        self._cluster: ClusterDescription | None = None
        self._groups = None
        if settings.group:
            self._groups = AlarmGroups(context, settings.group, self._senders)
            self._readers += [AlarmReader(context, self._groups, sender) for sender in self._senders]
        self._heartbeat = Heartbeat(context, settings.heartbeat) if settings.heartbeat else None
        self._is_admin: bool | None = None
        """None until the cluster has answered."""
        self._has_admin_ended = False
        self._outage_warning = LastingWarning(inform=context.inform, warn=context.warn)
        self._refusals: dict[str, str] = {}
        self._failure: Exception | None = None

    def run(self) -> None:
        """Runs until Ctrl-C, or until the context is stopped. Then closes the context's admin client.

        Raises:
            Forbidden: the key is no administrator's, and the options need one.
            InvalidRequest: a view has numbered rows.
        """
        stopping = self._context.stopping
        parts = (*self._senders, *self._readers, *self._view_readers, self._groups, self._heartbeat)
        jobs = [part.run for part in parts if part is not None]
        threads = [threading.Thread(target=self._run_job, args=(job,), daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        try:
            while not stopping.is_set():
                self._probe()
                stopping.wait(self._context.settings.probe_interval_s)
        finally:
            stopping.set()
            deadline = monotonic() + STOP_TIMEOUT_S
            for thread in threads:
                thread.join(max(deadline - monotonic(), 0))
            self._context.admin.close()
        if self._failure is not None:
            raise self._failure

    def _run_job(self, job: Callable[[], None]) -> None:
        """Ends the command if a thread fails: otherwise it would seem to work, and tell nobody."""
        try:
            job()
        except Exception as error:
            self._failure = error
            self._context.stopping.set()

    def _probe(self) -> None:
        parts = [self._observe_cluster(), *self._flaws]
        with_leaders: set[str] = set()
        if self._context.cluster_id is not None and self._cluster is not None:
            parts += self._observe_topics(with_leaders)
            parts += [reader.observe(monotonic(), self._cluster) for reader in self._view_readers]
        now = monotonic()
        parts += [reader.observe(now, has_leaders=reader.topics[0] in with_leaders) for reader in self._silence_readers]
        observation = combine(parts)
        for sender in self._senders:
            sender.observe(combine([observation, *self._observe_other_urls(sender)]), now)
            self._report_to_node(sender)
        if self._heartbeat and observation.is_well and not any(sender.wait for sender in self._senders):
            self._heartbeat.on_well(now)

    def _observe_other_urls(self, recipient: Sender) -> Iterator[Observation]:
        if self._context.cluster_id is None and not recipient.has_worked:
            return  # this machine is probably cut off, which is no fault of the URLs
        for sender in self._senders:
            if sender is recipient:
                continue
            failure = ""
            if wait := sender.wait:
                failure = f"{sender.destination.name} takes no messages from {self._host}: {wait.cause}"
            yield observe_url(sender.destination.id, failure, has_worked=sender.has_worked)

    def _report_to_node(self, sender: Sender) -> None:
        """Tells the node that runs this command as a service how a URL does. A long wait becomes a finding."""
        wait = sender.wait
        deliveries = sender.deliveries
        deliveries_before, wait_before = self._reported.get(sender, (0, None))
        if os.environ.get(REPORTS_VARIABLE) and (deliveries, wait) != (deliveries_before, wait_before):
            self._reported[sender] = (deliveries, wait)
            group = self._context.settings.group or ""
            line = encode_report(
                sender.destination.name, has_moved=deliveries > deliveries_before, wait=wait, group=group
            )
            with contextlib.suppress(OSError):
                os.write(sys.stdout.fileno(), line)

    def _observe_cluster(self) -> Observation:
        context = self._context
        try:
            self._cluster = cluster = self._describe_cluster()
        except ZBrokerError as error:
            context.cluster_id = None
            self._outage_warning.note(f"no node answers: {error}", monotonic(), grace_s=grace_for(error))
            return observe_outage(str(error))
        self._outage_warning.end("a node answers again", monotonic())
        context.cluster_name = cluster.name or context.cluster_name
        if cluster.controller is None:
            context.cluster_id = None
        else:
            self._check_rights(cluster)
            context.cluster_id = cluster.id
        return observe_cluster(
            cluster,
            self._reporting_nodes,
            self._host,
            expects_findings=bool(self._is_admin),
            services=self._services(cluster),
        )

    def _services(self, cluster: ClusterDescription) -> Sequence[ServiceDescription] | None:
        """Returns the services if a problem's cause or times depend on them, or None if the nodes do not say."""
        is_tracked = any(sender.tracks_any(RECOVERED_STATES) for sender in self._senders)
        has_wait = any(finding.code == SERVICE_WAITING for finding in cluster.findings)
        if not (needs_services(cluster) or is_tracked or has_wait):
            return ()
        if self._is_admin and self._context.cluster_id is not None:
            with contextlib.suppress(ZBrokerError):
                return self._context.admin.services()
        return None

    def _describe_cluster(self) -> ClusterDescription:
        context = self._context
        if self._has_admin_ended:
            context.admin.close()
            context.admin = BatchClient(context.settings.servers, timeout=context.settings.timeout)
            self._has_admin_ended = False
        try:
            return context.admin.cluster()
        except ZBrokerError as error:
            # A refused key ends a client for good, although a restore or a new key file may make the key work again.
            self._has_admin_ended = not error.retriable
            raise

    def _check_rights(self, cluster: ClusterDescription) -> None:
        if self._is_admin is None:
            if not has_findings(cluster):
                self._do_without_findings()
            self._context.inform(f"watching cluster {cluster.name}")
        self._is_admin = self._is_admin or has_findings(cluster)

    def _do_without_findings(self) -> None:
        advice = "pass such a key with --key, or run `zbroker user allow NAME --admin`"
        if self._heartbeat:
            raise Forbidden(f"--heartbeat requires an administrator's key, since other users get no findings: {advice}")
        if not (self._readers or self._view_readers):
            raise Forbidden(f"findings require an administrator's key: {advice}")
        self._context.warn(f"findings are not reported, since they require an administrator's key: {advice}")

    def _observe_topics(self, with_leaders: set[str]) -> Iterator[Observation]:
        """Yields whether each topic can be read, and adds those whose leaders all answer to `with_leaders`."""
        for topic in sorted({topic for reader in self._readers for topic in reader.topics}):
            refusals = {reader.refusal for reader in self._readers if topic in reader.topics}
            if self._groups:
                refusals.add(self._groups.topics.refusals.get(topic, ""))
            refusal = "; ".join(sorted(refusals - {""}))
            try:
                described = self._context.admin.describe_topic(topic)
            except (Forbidden, UnknownTopic) as error:
                # A group waits for a missing topic without a word, and its name may be mistyped.
                refusal = str(error)
            except ZBrokerError:
                continue
            else:
                if all(partition.high_watermark is not None for partition in described.partitions):
                    with_leaders.add(topic)
            if refusal and refusal != self._refusals.get(topic):
                self._context.warn(f"topic {topic} cannot be read: {refusal}")
            self._refusals[topic] = refusal
            yield observe_topic(topic, refusal)
