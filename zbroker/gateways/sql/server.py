"""The process of `zbroker sql`. It listens at once, and tells clients why it cannot serve while no node answers."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import ssl
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from time import monotonic

from zbroker.base.certificates import renewing_context
from zbroker.base.listening import open_listener
from zbroker.base.log_limits import LogLimiter
from zbroker.base.signals import handling_signals, not_ignored
from zbroker.base.system.descriptors import raise_descriptor_limit
from zbroker.base.system.signals import STOP_SIGNALS
from zbroker.base.text import escape_text
from zbroker.base.units import Address
from zbroker.client.cluster_wait import wait_for_cluster
from zbroker.client.logger import log
from zbroker.errors import ZBrokerError
from zbroker.gateways.sql import wire
from zbroker.gateways.sql.channel import Start
from zbroker.gateways.sql.conversation import Conversation
from zbroker.gateways.sql.databases import DATABASES_MAX, Databases
from zbroker.gateways.sql.session import Session
from zbroker.gateways.sql.sql_error import SqlError, State, from_zbroker
from zbroker.gateways.sql.startup import Client
from zbroker.gateways.sql.users import Users
from zbroker.shared.security.keys import KeyFile

USER_CONNECTIONS_MAX = 100
CONNECTIONS_MAX = DATABASES_MAX * USER_CONNECTIONS_MAX
NEWCOMERS_MAX = 100
"""Connections that have not logged in. With `CONNECTIONS_MAX`, they fit the 512 sockets of Windows' `select`."""
LOGIN_S = 10.0
"""For a client's part of the login."""
TICK_S = 1.0
SWITCH_INTERVAL_S = 0.001
"""How long a thread that reads a long statement may keep the event loop waiting."""
REFUSALS_INTERVAL_S = 60.0
REFUSED_HOSTS_MAX = 20


@dataclass(frozen=True)
class SqlSettings:
    """What the command line says.

    Attributes:
        key: the server's own; None if the cluster has no keys.
        archive: its location, or empty.
        memory: the limit of each user's database, in bytes.
        time_zone: that of a client who sets none.
    """

    listen: Address
    servers: str
    timeout: float
    key: KeyFile | None
    tls_cert: str
    tls_key: str
    archive: str
    memory: int
    time_zone: str


class _Server:
    """Accepts connections. It has to be made on the event loop."""

    def __init__(self, settings: SqlSettings, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._time_zone = settings.time_zone
        self._users = Users(settings.servers, settings.timeout, settings.key)
        self._databases = Databases(Start(settings.servers, settings.timeout, settings.archive, settings.memory))
        self._tasks: set[asyncio.Task[None]] = set()
        self._newcomers: dict[Client, asyncio.Task[None]] = {}
        self._conversations: dict[bytes, Conversation] = {}
        """By the key that cancels their statements."""
        self._connections: Counter[str] = Counter()
        self._users_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._zones: dict[str, str] = {}
        self._refusals = LogLimiter(REFUSALS_INTERVAL_S, REFUSED_HOSTS_MAX)

    async def run(self, listener: socket.socket, on_ready: Callable[[], None]) -> None:
        """Serves until it is cancelled, or the cluster refuses the server's key."""
        accepting = asyncio.create_task(self._accept(listener))
        self._tasks.add(accepting)
        try:
            await wait_for_cluster("zbroker sql", self._users.check_cluster)
            on_ready()
            while not accepting.done():
                await asyncio.wait([accepting], timeout=TICK_S)
                self._users.on_tick(monotonic())
                self._databases.on_tick(monotonic())
            accepting.result()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            self._databases.close()
            self._users.close()

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, address = await asyncio.get_running_loop().sock_accept(listener)
            except ConnectionError:
                continue  # the client has left already
            except OSError as error:
                self._log_refusal("a client", error.strerror or str(error))
                await asyncio.sleep(TICK_S)
                continue
            self._make_room()
            client = Client(connection, address[0])
            task = asyncio.create_task(self._serve(client))
            self._newcomers[client] = task
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(0)  # the task has to begin, or its cancellation would not close the connection

    def _make_room(self) -> None:
        """Drops the oldest newcomer of the host that has the most, so that one host keeps no other from logging in."""
        if len(self._newcomers) >= NEWCOMERS_MAX:
            [(host, _)] = Counter(client.host for client in self._newcomers).most_common(1)
            oldest = next(client for client in self._newcomers if client.host == host)
            self._newcomers.pop(oldest).cancel()
            self._log_refusal(host, f"more than {NEWCOMERS_MAX} connections have not logged in")

    async def _serve(self, client: Client) -> None:
        try:
            if login := await self._log_in(client):
                self._newcomers.pop(client, None)
                await self._converse(client, *login)
        except SqlError as error:
            self._log_refusal(client.host, str(error))
            client.refuse(error)
        except ssl.SSLError as error:
            self._log_refusal(client.host, f"TLS has failed: {error.reason}")
        except (OSError, EOFError):
            pass  # the client has left, or has not logged in in time
        except Exception as error:
            log.error("the connection of %s has failed", client.host, cause=error)
        finally:
            self._newcomers.pop(client, None)
            client.close()

    async def _log_in(self, client: Client) -> tuple[KeyFile | None, dict[str, str]] | None:
        """Returns the user's key and the client's options; None for a connection that only cancels a statement."""
        async with asyncio.timeout(LOGIN_S):
            code, body = await client.open(self._tls)
            if code == wire.CANCEL_REQUEST:
                if conversation := self._conversations.get(body):
                    conversation.cancel()
                return None
            options = client.read_options(code, body)
            password = ""
            if self._users.needs_password:
                password = await client.read_password()
        try:
            return await self._users.log_in(options["user"], password, client.host), options
        except ZBrokerError as error:
            raise from_zbroker(error) from None

    async def _converse(self, client: Client, key: KeyFile | None, options: dict[str, str]) -> None:
        session = Session(partial(self._databases.ask, key), options, self._zones)
        user = key.user if key else ""
        conversation = Conversation(client.reader, client.writer, session, self._users_locks[user])
        with self._admitting(user, conversation) as cancel_key:
            client.writer.write(wire.LOGGED_IN)
            await session.start(self._time_zone)
            client.writer.write(wire.cancel_key(cancel_key))
            client.on_gone = conversation.cancel
            await conversation.run()

    @contextlib.contextmanager
    def _admitting(self, user: str, conversation: Conversation) -> Iterator[bytes]:
        """Counts a connection during a block, and yields the key that cancels its statements."""
        if self._connections[user] >= USER_CONNECTIONS_MAX or len(self._conversations) >= CONNECTIONS_MAX:
            raise SqlError(
                State.TOO_MANY_CONNECTIONS,
                f"a user has at most {USER_CONNECTIONS_MAX} connections, and the port {CONNECTIONS_MAX}; close some",
            )
        cancel_key = secrets.randbits(63).to_bytes(8)  # its first half is a process id, and so is positive
        self._connections[user] += 1
        self._conversations[cancel_key] = conversation
        try:
            yield cancel_key
        finally:
            self._connections[user] -= 1
            del self._conversations[cancel_key]

    def _log_refusal(self, host: str, reason: str) -> None:
        if self._refusals.admits(host, monotonic()):
            log.warning("a connection of %s was refused: %s", host, escape_text(reason[:500]))


def serve(settings: SqlSettings, on_ready: Callable[[], None]) -> None:
    """Serves until a signal ends it. `on_ready` is called when the cluster has answered for the first time.

    Raises:
        ConfigError: the address or the certificate cannot be used.
        KeyRefused: the cluster refuses the server's key, or needs one.
    """
    raise_descriptor_limit(8 * CONNECTIONS_MAX)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    tls = renewing_context(settings.tls_cert, settings.tls_key)

    async def run(listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        serving = asyncio.create_task(_Server(settings, tls).run(listener, on_ready))
        with handling_signals(not_ignored(STOP_SIGNALS), lambda _number: loop.call_soon_threadsafe(serving.cancel)):
            await asyncio.wait([serving])
        if not serving.cancelled():
            serving.result()

    with open_listener(settings.listen, "zbroker sql") as listener:
        listener.setblocking(False)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # finds machines that were switched off
        # The default loop of Windows stops listening for good if a client resets its connection before it is accepted.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(run(listener))
