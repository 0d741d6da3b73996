"""Keeps the *logins* of `zbroker web`: each user's open clients of the cluster, which its requests share.

Opening them takes handshakes, so a login is kept for a while after its last request. But each takes open files, which
are limited. When a new user needs files, the login that has been idle for longest is closed. If all are busy, files are
borrowed from those for connections. Failing that, the new user waits briefly, and is then refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from time import monotonic

from zbroker.base.system import WINDOWS
from zbroker.client.logins import KeyLogins
from zbroker.errors import ClientClosed, Overloaded
from zbroker.gateways.web.login import CLIENTS, Login, closing
from zbroker.shared.security.keys import KeyFile, KeyPair

UNUSED_MAX_S = 600.0
"""For how long a login is kept without requests. A device that posts every few minutes needs no new handshakes."""
IDLE_MAX = 128
"""Logins without requests. This limit bounds threads and memory where files are plentiful."""
FULL_WAIT_S = 1.0
"""Once all logins have been busy for so long, further users are refused without waiting."""
POLL_S = 0.005


class LoginPool(KeyLogins[Login]):
    """Closes the login that has been idle for longest when another user needs its files.

    Args:
        free_clients: returns how many more clients fit, with or without files that are borrowed from connections.
    """

    def __init__(
        self,
        open_login: Callable[[KeyFile], Login],
        cluster_keys: Callable[[], Iterable[str]],
        free_clients: Callable[[bool], int],
    ) -> None:
        super().__init__(open_login, cluster_keys, UNUSED_MAX_S)
        self._free_clients = free_clients
        self._connecting = 0
        self._full_since: float | None = None

    def on_tick(self, in_use: Collection[Login | None], now: float) -> None:
        """Closes the logins that have ended or expired, and has the busy logins checked."""
        super().on_tick(in_use, now)
        if idle := self._idle():
            self._full_since = None
        borrowed = -self._free_clients(False)
        for public in idle:
            if borrowed > 0:
                borrowed -= self.clients[public].client_count
                self._close(public)

    async def _connect(self, user: str, pair: KeyPair) -> Login:
        await self.make_room(CLIENTS)
        self._connecting += 1
        try:
            return await super()._connect(user, pair)
        finally:
            self._connecting -= 1

    async def make_room(self, clients: int) -> None:
        """Waits until there are files for further clients. Raises `Overloaded`."""
        for public in self._idle()[:-IDLE_MAX]:
            self._close(public)
        while self._free_clients(False) < clients:
            if closing:
                await asyncio.wait(closing, return_when=asyncio.FIRST_COMPLETED)
            elif idle := self._idle():
                self._close(idle[0])
            elif self._free_clients(True) >= clients or not self.client_count():
                break
            else:
                await self._wait_while_full()
        self._full_since = None

    async def _wait_while_full(self) -> None:
        if self._full_since is None:
            self._full_since = monotonic()
        if monotonic() - self._full_since >= FULL_WAIT_S:
            more_files = "" if WINDOWS else "raise the hard limit on open files (`ulimit -Hn`), "
            raise Overloaded(
                f"{len(self.clients) + self._connecting} other users have requests or streams in progress; try again, "
                f"{more_files}or run another `zbroker web`"
            )
        await asyncio.sleep(POLL_S)

    def client_count(self) -> int:
        """Returns the number of clients that are open, or are being opened or closed."""
        in_transition = self._connecting + len(closing)
        return CLIENTS * in_transition + sum(login.client_count for login in self.clients.values())

    def _idle(self) -> list[str]:
        """Returns the public keys of the logins without requests, the least recently used first."""
        idle = [public for public, login in self.clients.items() if not login.requests]
        return sorted(idle, key=lambda public: self.clients[public].used_at)

    def _close(self, public: str) -> None:
        login = self.clients.pop(public)
        login.end(ClientClosed("the idle login was closed"))
        login.close()
