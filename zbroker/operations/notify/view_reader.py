"""Reads all rows of a view again and again for `zbroker notify --view`, and checks whether they are up to date.

One such reading is a *look*, which `view_rows` turns into problems. Each process of the command reads all rows.
"""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.operations import ask
from zbroker.client.table.table import KeyValueTable
from zbroker.errors import ClientClosed, Forbidden, InvalidRequest, UnknownTopic, ZBrokerError
from zbroker.operations.notify.context import Context
from zbroker.operations.notify.problems import Observation
from zbroker.operations.notify.readers import PAUSE_S, RETRY_S
from zbroker.operations.notify.view_rows import MISSING, NO_VIEW, NUMBERED, Look, observe_view, refusal_of
from zbroker.protocol.messages import GroupOffset, Metadata, MetadataReply
from zbroker.protocol.view_notes import is_view_note, summarize_notes

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription


class ViewReader:
    """Looks at one view as often as the cluster is probed.

    Args:
        may_end: whether numbered rows at the start end the command. Otherwise they are a problem.
    """

    def __init__(self, context: Context, view: str, *, may_end: bool) -> None:
        self._context = context
        self._view = view
        self._may_end = may_end
        self._last: tuple[float, Look] = (-inf, Look())
        self._forbidden_groups: set[str] = set()

    def observe(self, now: float, cluster: ClusterDescription) -> Observation:
        """Returns the view's problems, unless the last look is too old. Any thread may call it."""
        looked_at, look = self._last
        if now - looked_at > self._context.settings.probe_interval_s + PAUSE_S:
            return Observation({}, lambda _name: False)
        return observe_view(self._view, look, cluster)

    def run(self) -> None:
        """Reads until the command stops. Raises `InvalidRequest` for numbered rows, if it may end the command."""
        stopping = self._context.stopping
        while not stopping.is_set():
            try:
                self._follow()
            except UnknownTopic:
                self._take(Look(refusal=MISSING))
            except InvalidRequest:
                self._take(Look(refusal=NO_VIEW))
            except ZBrokerError as error:
                if error.retriable or isinstance(error, ClientClosed):
                    self._last = (-inf, Look())
                else:
                    self._take(Look(refusal=str(error)))
            else:
                if not stopping.is_set():
                    raise InvalidRequest(f"--view {self._view}: {NUMBERED}")
            stopping.wait(RETRY_S)

    def _follow(self) -> None:
        """Returns when the command stops, or has to end."""
        settings = self._context.settings
        with KeyValueTable(settings.servers, self._view, request_timeout=settings.timeout) as table:
            while not self._context.stopping.is_set():
                look = self._look(table)
                if look.refusal == NUMBERED and self._may_end:
                    return
                self._may_end = False
                self._take(look)
                self._context.stopping.wait(settings.probe_interval_s)

    def _look(self, table: KeyValueTable) -> Look:
        # The state comes first: rows from before a view has caught up must not pass as current.
        request = Metadata(topics=[], include_findings=True)
        failing = run_operation(self._context.admin, lambda: ask(request, MetadataReply)).failing_views
        rows = table.records()
        note = summarize_notes(one.metadata for one in self._read_notes(self._view))  # also of a view without rows
        return Look(rows, self._find_outdated(failing), refusal_of(rows, is_noted_as_numbered=note.is_numbered))

    def _find_outdated(self, failing: list[str]) -> str:
        """Returns the view, or one that it reads through any others, if that is failing; else an empty text."""
        topics = [self._view] if failing else []
        for topic in topics:
            if topic in failing:
                return topic
            topics += [one.topic for one in self._read_notes(topic) if one.topic not in topics]
        return ""

    def _read_notes(self, view: str) -> list[GroupOffset]:
        """Returns an offset with a view's note for each of its inputs; none without the right, or for another topic."""
        if view not in self._forbidden_groups:
            try:
                return [one for one in self._context.admin.committed(view) if is_view_note(one.metadata)]
            except Forbidden:
                self._forbidden_groups.add(view)  # the nodes log each refusal
        return []

    def _take(self, look: Look) -> None:
        # A new view often starts together with this command. If it stays missing, that is reported as a problem.
        if look.refusal not in ("", MISSING, self._last[1].refusal):
            self._context.warn(f"topic {self._view} cannot be read: {look.refusal}")
        self._last = (monotonic(), look)
