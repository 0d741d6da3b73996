"""Deletes what an administrator wants gone: the sessions of removed users, and what `zbroker mqtt forget` asks for.

The command writes a request into the table, and the active server replaces the request with its answer. A request is
never carried out by a successor, to which all sessions look absent at first.

The command asks twice. The first answer is a *preview* of what would be deleted. The second request carries that
preview as the administrator's confirmation. It deletes only if the same server is still active, and spares sessions
that were connected at the time of the preview or later. Only absent sessions are deleted. A retained message is deleted
if it matches the request's filter.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection

from zbroker.errors import UnsupportedVersion
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.session import NAME_MAX, Session
from zbroker.gateways.mqtt.snapshot import FORGET_PREFIX, Forget, Forgotten, owner_in
from zbroker.gateways.mqtt.store.directory import Directory
from zbroker.shared.mqtt.filters import matches
from zbroker.shared.security.rights import ANONYMOUS

LOOK_S = 0.5
ANSWER_S = 60.0
"""For how long an answer stays in the table."""
SETTLING_S = 30.0
"""A new server waits so long before it takes an unknown user for removed. Its node may not know all users yet."""
SLICE = 500
"""After so many messages, sessions or subscriptions, the clients get a turn."""
EXAMPLES_MAX = 20


class Forgetting:
    """The active server's cleaning.

    Args:
        checkpoint: begins to save all changes, and the positions.
    """

    def __init__(self, parts: Parts, directory: Directory, checkpoint: Callable[[], None]) -> None:
        self._parts = parts
        self._tasks = parts.log.requests.tasks
        self._directory = directory
        self._checkpoint = checkpoint
        self._users = set(directory.users)
        self._users_version = directory.users_version
        self._work = 0

    async def run(self) -> None:
        """Answers requests."""
        saver = self._parts.saver
        self._tasks.spawn(self._remove_unknown_users())
        for key in saver.keys_with(FORGET_PREFIX):
            saver.put(key, None)
        while True:
            await self._tasks.sleep(LOOK_S)
            for record in await saver.read_foreign():
                if record.key.startswith(FORGET_PREFIX):
                    with contextlib.suppress(UnsupportedVersion):  # a newer command has asked, and gets no answer
                        await self._answer(record.key, snapshot.decode(record.value, Forget))

    # Removed users ---

    def on_directory_changed(self) -> None:
        """Deletes the sessions of the users that are gone. Their connections must have ended."""
        directory = self._directory
        if directory.users_version < self._users_version:  # a node that lags behind has answered
            return
        removed = self._users.difference(directory.users)
        self._users = set(directory.users)
        self._users_version = directory.users_version
        if removed:
            self._tasks.spawn(self._remove_users(removed))

    async def _remove_unknown_users(self) -> None:
        """Deletes the sessions of users that were removed while no server was active, or by an earlier version."""
        if self._directory.has_keys:
            await self._tasks.sleep(SETTLING_S)
            await self._directory.until_refreshed()
            users = {session.holder[0] for session in self._parts.presence.absent}
            await self._remove_users(users - self._users - {ANONYMOUS.name})

    async def _remove_users(self, users: Collection[str]) -> None:
        sessions: dict[str, list[Session]] = {}
        for session in self._parts.presence.absent:
            if session.holder[0] in users:
                sessions.setdefault(session.holder[0], []).append(session)
        for user, of_user in sessions.items():
            done = Forgotten()
            for session in of_user:
                if session in self._parts.presence.absent:
                    await self._take(session, done, is_preview=False)
            sentence = (
                f"user {user} was removed, and so are its MQTT sessions: {done.sessions:,}; waiting messages: "
                f"{done.waiting:,}{' or more' if done.has_more else ''}"
            )
            self._parts.host.log("info", "mqtt_forgotten", sentence)

    # Requests ---

    async def _answer(self, key: bytes, request: Forget | None) -> None:
        if request is None or request.answer is not None:
            return
        parts = self._parts
        answer = request.answer = Forgotten(server=parts.log.claim.token, time=parts.clock.now())
        preview = request.preview
        if preview is None or preview.server == answer.server:
            await self._forget_sessions(request, answer)
            await self._forget_retained(request, answer)
        if preview is not None and (answer.sessions or answer.retained):
            await self._save()
            sentence = (
                f"`zbroker mqtt forget` has deleted sessions: {answer.sessions:,}, their waiting messages: "
                f"{answer.waiting:,}{' or more' if answer.has_more else ''}, retained messages: {answer.retained:,}"
            )
            parts.host.log("info", "mqtt_forgotten", sentence)
        parts.saver.put(key, snapshot.encode(request))
        parts.host.call_later(ANSWER_S, lambda: parts.saver.put(key, None))

    async def _forget_sessions(self, request: Forget, answer: Forgotten) -> None:
        if request.user is None and request.client is None:
            return
        absent = self._parts.presence.absent
        shown_at = answer.time if request.preview is None else request.preview.time
        for session in [session for session in absent if _is_meant(session, request)]:
            if session in absent and session.absent_since is not None and session.absent_since <= shown_at:
                await self._take(session, answer, is_preview=request.preview is None)

    async def _take(self, session: Session, answer: Forgotten, *, is_preview: bool) -> None:
        """Counts an absent session, and deletes it unless this is a preview."""
        answer.sessions += 1
        answer.waiting += session.waiting_count
        answer.has_more |= bool(session.backlog.behind)
        if len(answer.session_examples) < EXAMPLES_MAX:
            user, host, client = session.holder
            answer.session_examples.append((user, host, client, session.waiting_count))
        work = 1 + len(session.subscriptions)
        if not is_preview:
            self._parts.events.dropped["forgotten"] += session.waiting_count
            self._parts.presence.discard(session)
        await self._pace(work)

    async def _forget_retained(self, request: Forget, answer: Forgotten) -> None:
        if request.retained is None:
            return
        retained = self._parts.retained
        for topic in list(retained.messages):
            name = topic.decode(errors="replace")
            if topic in retained.messages and matches(request.retained, name):
                answer.retained += 1
                if len(answer.retained_examples) < EXAMPLES_MAX:
                    answer.retained_examples.append(name[:NAME_MAX])
                if request.preview is not None:
                    retained.discard(topic)
            await self._pace(1)

    async def _pace(self, work: int) -> None:
        self._work += work
        if self._work >= SLICE:
            self._work = 0
            await self._tasks.sleep(0)

    async def _save(self) -> None:
        """Saves the positions too. From older positions, a successor would retain the deleted messages again."""
        self._checkpoint()
        while self._parts.saver.has_checkpoint:
            await self._tasks.sleep(0.01)


def _is_meant(session: Session, request: Forget) -> bool:
    user, client_id = owner_in(session.key)
    if request.user not in (None, user):
        return False
    if request.client is None or request.client == client_id:
        return True
    return request.client.endswith(b"*") and client_id.startswith(request.client[:-1])
