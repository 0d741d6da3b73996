"""The logins of the users who send a password, within a budget of open files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from time import monotonic

from zbroker.client.logins import KeyLogins
from zbroker.errors import ClientClosed, Overloaded
from zbroker.security.keys import KeyFile, KeyPair
from zbroker.web.login import CLIENTS, Login, closing

UNUSED_MAX_S = 600.0
"""For how long a login is kept without requests. A device that posts every few minutes needs no new handshakes."""
IDLE_MAX = 128
"""Logins without requests. This limit bounds threads and memory where files are plentiful."""
FULL_WAIT_S = 1.0
"""Once all logins have been busy for so long, further users are refused without waiting."""
POLL_S = 0.005


def clients_within(files: int, addresses: int) -> int:
    """Returns how many clients the users can have, beside the server's own login and the anonymous login."""
    files_of_client = 10 + 5 * addresses
    return max(CLIENTS, files // files_of_client - 2 * CLIENTS)


class LoginPool(KeyLogins[Login]):
    """Closes the login that has been idle for longest when another user needs its files."""

    def __init__(
        self,
        open_login: Callable[[KeyFile], Login],
        cluster_keys: Callable[[], Iterable[str]],
        clients_max: Callable[[], int],
    ) -> None:
        super().__init__(open_login, cluster_keys, UNUSED_MAX_S)
        self._clients_max = clients_max
        self._connecting = 0
        self._full_since: float | None = None

    def on_tick(self, in_use: Collection[Login | None], now: float) -> None:
        """Closes the logins that have ended or expired, and has the busy logins checked."""
        super().on_tick(in_use, now)
        if self._idle():
            self._full_since = None

    async def _connect(self, user: str, pair: KeyPair) -> Login:
        await self._make_room()
        self._connecting += 1
        try:
            return await super()._connect(user, pair)
        finally:
            self._connecting -= 1

    async def _make_room(self) -> None:
        for public in self._idle()[:-IDLE_MAX]:
            self._close(public)
        while self._client_count() + CLIENTS > self._clients_max():
            if closing:
                await asyncio.wait(closing, return_when=asyncio.FIRST_COMPLETED)
            elif idle := self._idle():
                self._close(idle[0])
            else:
                await self._wait_while_full()
        self._full_since = None

    async def _wait_while_full(self) -> None:
        if self._full_since is None:
            self._full_since = monotonic()
        if monotonic() - self._full_since >= FULL_WAIT_S:
            raise Overloaded(
                f"{len(self.clients) + self._connecting} other users have requests or streams in progress; try again, "
                "raise the hard limit on open files (`ulimit -Hn`), or run another `zbroker web`"
            )
        await asyncio.sleep(POLL_S)

    def _client_count(self) -> int:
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
