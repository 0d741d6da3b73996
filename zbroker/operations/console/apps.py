"""Describes stream apps and views for the console's pages.

An app is described from its internal topics, which the user may lack the right to read, or which may have invalid
records. Such an app becomes an `UnreadableApp`, so the page still shows the other apps.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

from zbroker.client.records import GroupDescription, TopicDescription
from zbroker.data.views.definition import newest_note
from zbroker.data.views.states import find_views
from zbroker.errors import Forbidden, InvalidApp, UnknownGroup, ZBrokerError
from zbroker.operations.console.client import CLIENT_ID, ConsoleClient
from zbroker.operations.console.view_lags import behind_at_most
from zbroker.streams.admin import AppAdmin, AppDescription


class UnreadableApp(NamedTuple):
    """An app that cannot be described, and why."""

    name: str
    error: ZBrokerError


class AppReader:
    """Describes apps, in a thread."""

    def __init__(self, admin: AppAdmin) -> None:
        self._admin = admin
        self._refused: dict[str, UnreadableApp] = {}
        """These apps are not asked for again, since each refusal is a line in the node's audit log."""

    async def describe(self, name: str) -> AppDescription | UnreadableApp:
        """Returns an app's description, or the error that keeps it from being read."""
        return self._refused.get(name) or await asyncio.to_thread(self._describe, name)

    def _describe(self, name: str) -> AppDescription | UnreadableApp:
        try:
            return self._admin.describe_app(name)
        except Forbidden as error:
            return self._refused.setdefault(name, UnreadableApp(name, error))
        except ZBrokerError as error:
            return UnreadableApp(name, error)
        except Exception as error:  # an app's user can write anything to its topics, and others need the page
            sentence = f"the internal topics of app {name} cannot be read ({error}); only the app may write to them"
            return UnreadableApp(name, InvalidApp(sentence))


@contextlib.asynccontextmanager
async def reading_apps(client: ConsoleClient) -> AsyncIterator[AppReader]:
    """Yields a reader with the key of a page's client."""
    admin = AppAdmin(client.servers, client.timeout, key=client.key, client_id=CLIENT_ID)
    try:
        yield AppReader(admin)
    finally:
        await asyncio.to_thread(admin.close)


def describe_view(name: str, topics: Sequence[TopicDescription], groups: Sequence[GroupDescription]) -> dict[str, Any]:
    """Returns the data of the event `view`. Raises `UnknownGroup` if no view has the name.

    Args:
        groups: the group with the view's name, if it exists.
    """
    view = next((one for one in find_views(topics, groups) if one.name == name), None)
    if view is None:
        raise UnknownGroup(f"{name} is no view, or you may not read the topics that it reads")
    offsets = [one for group in groups for one in group.offsets]
    note = newest_note(one.note for one in offsets)
    lags = [one.lag for one in offsets if one.topic != name]
    is_known = lags and None not in lags and not any(group.hides_offsets for group in groups)
    return {
        "definition": note and note.definition,
        "is_cut": bool(note and note.is_cut),
        "refreshed_at": view.refreshed_at,
        "inputs": view.inputs,
        "deleted_inputs": view.deleted_inputs,
        "lag": sum(lag or 0 for lag in lags) if is_known else None,
        "behind_at_most": next(map(behind_at_most, groups), None),
    }
