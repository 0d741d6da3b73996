"""One node's MQTT server, from its start to its end: it waits for its topics, stands by, and perhaps takes over.

The servers of all nodes join the consumer group `_mqtt`, which has one partition (`Membership`). The member that is
assigned this partition is its *owner*, and becomes the active server. The others stand by.

A server never goes back to an earlier role. It ends instead, and its node starts a new server. So no state of a former
role has to be undone, and a take-over always builds its state from what is stored. A server also ends if a topic that
its role needs is deleted, or gets other partitions.

The `Directory` is the server's copy of the cluster's topics, nodes and users. The `Gate` decides whether a new
connection logs in, is relayed, waits or is closed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.client.partition_reader import NamedPartition
from zbroker.client.runner import Task
from zbroker.errors import Diverged, OffsetOutOfRange, OutOfOrderSequence, ProducerFenced, ZBrokerError
from zbroker.gateways.mqtt.active import Active
from zbroker.gateways.mqtt.clock import TICK_S, RunClock
from zbroker.gateways.mqtt.events import PERIOD_S, Events
from zbroker.gateways.mqtt.gate.gate import Gate
from zbroker.gateways.mqtt.interfaces import Host, Level, Socket
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.crowding import crowdings_of
from zbroker.gateways.mqtt.store.directory import Directory, Problem
from zbroker.gateways.mqtt.store.membership import SILENCE_MAX_S, Membership
from zbroker.gateways.mqtt.store.requests import TOPIC_GONE, Requests
from zbroker.gateways.mqtt.store.table import Table
from zbroker.gateways.mqtt.takeover import TakeOver
from zbroker.gateways.mqtt.tasks import FailOver, Resignation, Tasks
from zbroker.shared.mqtt.report import Report
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.topics import RESTORE_FIRST

if TYPE_CHECKING:
    from zbroker.shared.mqtt.settings import MqttSettings

STOP_S = 4.0
"""A stopping server ends after so long, even if it could not save."""
_EXPECTED_ENDS = (Resignation, ProducerFenced, OutOfOrderSequence, Diverged, OffsetOutOfRange, *TOPIC_GONE)
"""The errors after which the server simply starts again: it was replaced or has given up its role, a log has lost
records, or a topic is gone. The next take-over reads the topics as they are then."""


class Server:
    """The pure server.

    Its `Host` is no machine, but the code that runs it: a process with real sockets, or the simulator. The host gives
    it connections, and asks for its reports.
    """

    def __init__(self, host: Host, settings: MqttSettings, limits: Limits | None = None) -> None:
        self._host = host
        self._settings = settings
        self._limits = limits or Limits()
        self._clock = RunClock(host)
        self._events = Events(host)
        self._tasks = Tasks(host, self._on_error)
        self._requests = Requests(self._tasks, self._events)
        self._directory = Directory(self._requests, settings.routes, self._limits, has_keys=bool(settings.key))
        self._directory.on_change = self._on_directory_changed
        self._membership = Membership(self._requests, self._clock, settings.node)
        self._gate = Gate(self._requests, self._directory, self._clock, settings, self._limits)
        self._layout: dict[str, tuple[str, int]] = {}
        """The id and the number of partitions of each topic that the server's present role depends on."""
        self._is_chosen = False
        self._is_stopping = False
        self._has_ended = False
        self._heartbeats: Task | None = None
        self._tasks.repeat(TICK_S, self._on_tick)
        self._tasks.repeat(PERIOD_S, self._events.log_left_out)
        self._tasks.spawn(self._directory.run())
        self._roles = self._tasks.spawn(self._run())

    @property
    def active(self) -> Active | None:
        """The active server, if this one is that and accepts clients."""
        return self._gate.active

    def accept(self, socket: Socket) -> None:
        """Takes a new connection."""
        self._gate.accept(socket)

    def stop(self) -> None:
        """Saves the snapshot if it is active, leaves the servers' group so that another takes over, and ends."""
        if not self._is_stopping:
            self._is_stopping = True
            self._tasks.cancel(self._roles)
            self._tasks.spawn(self._stop())
            self._host.call_later(STOP_S, self.close)

    def close(self, error: ZBrokerError | None = None) -> None:
        """Ends at once."""
        if not self._has_ended:
            self._has_ended = True
            self._tasks.close()
            self._host.exit(error)

    @property
    def problem(self) -> Problem | None:
        """Why a client that connects now is not accepted; None if it is."""
        if self._is_stopping:
            return Problem("the server stops")
        if self.active is not None or self._directory.problem is not None:
            return self._directory.problem
        ports = ((self._settings.listen, False), (self._settings.tls_listen, True))
        clauses = [self._gate.relays.problem(is_tls=is_tls) for address, is_tls in ports if address is not None]
        # Each clause says why a port's clients cannot be relayed. `max` picks one that is not empty, if there is any.
        clause = "the server is taking over" if self._is_chosen else max(clauses)
        if clause and self._requests.problem:
            clause = f"the server waits for the cluster ({self._requests.problem})"
        return Problem(clause) if clause else None

    def report(self) -> Report:
        """Returns the server's state and metrics.

        For the node's findings, `crowdings` has the limits that are nearly reached, and `denials` the users that have
        lately sent forbidden messages.
        """
        events = self._events
        counts = {} if self.active is None else self.active.counts()
        counts["relayed_connections"] = {"": len(self._gate.relays.upstreams)}
        counts["received_messages_total"] = {"": events.received}
        counts["delivered_messages_total"] = {"": events.delivered}
        counts["dropped_messages_total"] = dict(events.dropped)
        counts["refused_connections_total"] = dict(events.refused)
        counts["given_up_total"] = dict(events.given_up)
        crowdings = () if self.active is None else crowdings_of(self.active.parts)
        denials = () if self.active is None else self.active.parts.denials.report(self._directory.users)
        clause, command = self.problem or Problem("")
        return Report(
            is_serving=not clause, is_active=self.active is not None, problem=clause, command=command, counts=counts,
            crowdings=crowdings, denials=denials,
        )  # fmt: skip

    async def _run(self) -> None:
        directory = self._directory
        relays = self._gate.relays
        await directory.until_ready()
        self._layout = {STATE_TOPIC: directory.layout[STATE_TOPIC]}
        table = Table(
            self._requests, NamedPartition(STATE_TOPIC, directory.topics[STATE_TOPIC].topic_id, 0), relays.on_claim
        )
        self._heartbeats = self._tasks.spawn(self._membership.run())
        standing_by = [self._tasks.spawn(table.follow()), self._tasks.spawn(relays.beat())]
        await self._membership.until_owner()
        for task in standing_by:
            self._tasks.cancel(task)
        relays.retire()
        self._is_chosen = True
        self._layout = directory.layout
        take_over = TakeOver(self._requests, directory, table, self._settings, self._clock, self._limits)
        active = Active(*await take_over.run(), directory)
        await active.start(must_save=take_over.must_save)
        active.on_directory_changed()
        self._gate.active = active
        saved = len(active.parts.changes.saved)
        retained = len(active.parts.retained.messages)
        sentence = f"this MQTT server is active now; saved sessions: {saved:,}, retained messages: {retained:,}"
        self._host.log("info", "mqtt_active", sentence)

    async def _stop(self) -> None:
        active, self._gate.active = self._gate.active, None
        self._gate.relays.retire()
        if active is not None:
            await active.stop()
        if self._heartbeats is not None:
            self._tasks.cancel(self._heartbeats)
            await self._membership.leave()
        self.close()

    def _on_tick(self) -> None:
        self._clock.on_tick()
        if self._membership.is_late:
            self._clock.on_silence()  # the fault that cuts off the cluster may keep clients away too
        self._gate.on_tick()
        if self._membership.is_cut_off:
            raise FailOver(f"it has not reached the cluster for {SILENCE_MAX_S:.0f} s")

    def _on_directory_changed(self) -> None:
        directory = self._directory
        self._gate.nodes.update(directory.hosts)
        if (problem := directory.problem) is not None:
            advice = f"; run `{problem.command}`" if problem.command else ""
            if not directory.topics:
                advice += f". {RESTORE_FIRST}"
            self._events.log("mqtt_problem", problem, f"the MQTT server refuses clients: {problem.clause}{advice}")
        changed = [name for name, known in self._layout.items() if directory.layout.get(name) != known]
        if self._layout and (problem or changed) and not self._is_stopping:
            cause = problem.clause if problem else f"the topic {changed[0]} has other partitions"
            self._host.log("info", "mqtt_restart", f"the MQTT server starts again: {cause}")
            self.stop()
        elif self.active is not None:
            self.active.on_directory_changed()

    def _on_error(self, error: ZBrokerError) -> None:
        if isinstance(error, _EXPECTED_ENDS):
            level: Level = "info" if isinstance(error, FailOver | ProducerFenced) else "warning"
            self._host.log(level, "mqtt_restart", f"the MQTT server starts again: {error}")
            self.close()
        else:
            self.close(error)
