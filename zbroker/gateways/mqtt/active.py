"""Runs the active server after its take-over: accepts clients, does the regular work, and stops in an orderly way.

The regular work checks keep-alives and wills, expires sessions, and saves the snapshot. Changes of users and topics are
applied to the open connections.

The snapshot is saved at two rates. Changed sessions are saved every `SAVE_S`. Every `CHECKPOINT_S`, if there is
anything new, a *checkpoint* also saves what a successor could rebuild from the log, such as backlogs and retained
messages, and then the positions from which the successor has to read.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from zbroker.base.counts import Counts
from zbroker.base.units import Address
from zbroker.client.runner import Task
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.interfaces import Socket
from zbroker.gateways.mqtt.sessions.connection import CHECK_S, Connection
from zbroker.gateways.mqtt.sessions.erasing import Erasing
from zbroker.gateways.mqtt.sessions.forgetting import Forgetting
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.saving import encode_value, positions_of
from zbroker.gateways.mqtt.sessions.stale import LateConnection, StaleConnection, is_stale
from zbroker.gateways.mqtt.sessions.standby import Standby
from zbroker.gateways.mqtt.snapshot import Positions
from zbroker.gateways.mqtt.store.directory import Directory, settings_of
from zbroker.gateways.mqtt.wire.decoding import Connect
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal
from zbroker.protocol.messages import User
from zbroker.shared.mqtt.routes import STATE_TOPIC, routed_topics
from zbroker.shared.security.rights import literal_patterns

SAVE_S = 1.0
CHECKPOINT_S = 10.0
TIME_SAVE_S = 600.0
"""How often an idle server with absent sessions saves the *active time*.

That is for how long the cluster has had an active MQTT server. Absent sessions expire by it, so a successor needs it.
"""
STANDBY_PORTS_MAX = 64
DRAIN_S = 1.0
"""For how long a stopping server waits for the commit of the messages that it has read."""


class Active:
    """Runs the parts that a take-over has built."""

    def __init__(self, parts: Parts, erasing: Erasing, directory: Directory) -> None:
        self.parts = parts
        self._tasks = parts.log.requests.tasks
        self._directory = directory
        self._erasing = erasing
        self._connections: dict[Connection, None] = {}
        self._standbys: dict[Address, Standby] = {}
        self._chores: list[Task] = []
        self._checkpointed = positions_of(parts)
        self._forgetting = Forgetting(parts, directory, lambda: self._checkpoint(positions_of(parts)))
        parts.saver.encode = partial(encode_value, parts)
        self._warn_of_literal_patterns({})
        self.on_directory_changed()

    @property
    def connection_count(self) -> int:
        """How many clients are connected."""
        return len(self._connections)

    async def start(self, *, must_save: bool) -> None:
        """Begins to write and to follow. Clients may be accepted when this returns."""
        parts = self.parts
        self._tasks.spawn(parts.saver.writer.run())
        self._tasks.spawn(parts.saver.run())
        for writer, follower in parts.log.partitions.values():
            self._tasks.spawn(writer.run())
            self._tasks.spawn(follower.run())
        if must_save:
            self._checkpoint(positions_of(parts))
            await parts.saver.until_saved()
        self._chores = [
            self._tasks.repeat(CHECK_S, self._check),
            self._tasks.repeat(SAVE_S, self._each_second),
            self._tasks.repeat(CHECKPOINT_S, self._checkpoint_if_changed),
            self._tasks.spawn(self._forgetting.run()),
            self._tasks.spawn(self._erasing.run(lambda: self._checkpoint(positions_of(parts)))),
        ]

    async def stop(self) -> None:
        """Acknowledges what was read, ends all connections without their wills, and saves."""
        parts = self.parts
        for chore in self._chores:
            self._tasks.cancel(chore)
        for connection in self._connections:
            connection.block()
        deadline = parts.host.clock() + DRAIN_S
        while parts.log.size and parts.host.clock() < deadline:
            await self._tasks.sleep(0.01)
        for connection in list(self._connections):
            connection.end(Refusal(Reason.SHUTTING_DOWN, "this server stops; connect again"))
        self._checkpoint(positions_of(parts))
        await parts.saver.until_saved()

    def accept(
        self, socket: Socket, client: Address, connect: Connect, user: str, via: Address | None, *, age: float,
        has_more: bool, is_late: bool,
    ) -> Connection:  # fmt: skip
        """Returns the connection of a client that has logged in. Raises `Refusal`.

        Args:
            via: the standby that passes the connection on.
            age: the seconds since the client has made the connection.
            has_more: whether bytes have come behind the CONNECT.
            is_late: whether the connection has waited, and its client has hung up.
        """
        parts = self.parts
        account = parts.accounts.get(user)
        now = parts.host.wall_clock()
        made_at = now - round(age * 1000)
        if is_stale(parts, user, connect, made_at, has_more=has_more):
            return StaleConnection(parts, self._connections, socket, client, connect, account, made_at)
        connection: Connection
        if is_late:
            connection = LateConnection(parts, self._connections, socket, client, connect, account, made_at)
        else:
            connection = Connection(parts, self._connections, socket, client, connect, account)
        connection.note_age(age)
        parts.history.on_connected(connection.session, made_at, now)
        if via is not None:
            connection.note_relay(self._standbys.get(via))
        return connection

    def add_standby(self, socket: Socket, port: int) -> bool:
        """Takes the connection with a standby's beats, unless there are implausibly many. Returns whether it has."""
        if len(self._standbys) >= STANDBY_PORTS_MAX:
            return False
        standby, address = Standby(socket, self.parts.clock), Address(socket.peer.host, port)
        if (former := self._standbys.get(address)) is not None:
            former.on_end()
        self._standbys[address] = standby
        return True

    def on_directory_changed(self) -> None:
        """Takes the present users, and the present settings of topics."""
        parts = self.parts
        topics = self._directory.topics
        for name in routed_topics(parts.log.routing.routes):
            parts.log.update(topics[name])
        parts.saver.writer.max_batch = settings_of(topics[STATE_TOPIC]).max_batch
        if self._directory.users != parts.accounts.users:  # any wrong password brings a refresh
            self._on_users_changed()
        self._forgetting.on_directory_changed()
        self._erasing.on_directory_changed()

    def _warn_of_literal_patterns(self, before: Mapping[str, User]) -> None:
        """Logs the rights with a pattern inside a level."""
        for sentence in literal_patterns(self._directory.users.values(), before):
            self.parts.events.log("mqtt_literal_pattern", sentence, sentence)

    def _on_users_changed(self) -> None:
        parts = self.parts
        self._warn_of_literal_patterns(parts.accounts.users)
        former_users = {connection: connection.session.account.user for connection in self._connections}
        revoked = parts.accounts.update(self._directory.users)
        parts.tree.targets.clear()
        for connection, former in former_users.items():
            account, link = connection.session.account, connection.session.link
            has_new_rights = account.user.admin > former.admin or set(account.user.subscribe) - set(former.subscribe)
            if account in revoked:
                connection.end(Refusal(Reason.NOT_AUTHORIZED, "its user was removed, or has a new password"))
            elif has_new_rights and link is not None and link.was_forbidden:
                # Devices subscribe only when they connect. With this reason, the will waits for the device's return.
                connection.end(Refusal(Reason.SHUTTING_DOWN, "its user has new rights; connect and subscribe again"))

    def counts(self) -> Counts:
        """Returns the metrics that only an active server has."""
        parts = self.parts
        return {
            "connections": {"": len(self._connections)},
            "sessions": {"": len(parts.changes.saved)},
            "subscriptions": {"": parts.subscriptions.count},
            "retained_messages": {"": len(parts.retained.messages)},
        }

    def _check(self) -> None:
        now = self.parts.clock.now()
        for connection in list(self._connections):
            connection.on_tick(now)
        self.parts.wills.on_tick()

    def _each_second(self) -> None:
        self.parts.presence.expire()
        self.parts.log.forbidden.on_tick()
        self.parts.saver.save_changed()
        for address in [address for address, standby in self._standbys.items() if standby.is_gone]:
            self._standbys.pop(address).on_end()

    def _checkpoint_if_changed(self) -> None:
        parts = self.parts
        if parts.saver.has_checkpoint:
            return
        parts.retained.tidy(parts.host.wall_clock())
        positions = positions_of(parts)
        is_time_due = parts.presence.absent and positions.time >= self._checkpointed.time + TIME_SAVE_S
        if parts.saver.lagging or is_time_due or positions.positions != self._checkpointed.positions:
            self._checkpoint(positions)

    def _checkpoint(self, positions: Positions) -> None:
        self._checkpointed = positions
        self.parts.saver.checkpoint(snapshot.encode(positions))
