"""Words the warnings that the user gets before deleting the group of a view or of a stream app. Pure.

An ordinary group has only a reader's position. But a view's group also has the view's SQL, and says which of its rows
are final. An app's group only shows the app's lag, so deleting it does not reset the app. The notes of the group's
offsets show which kind it is.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.base.text import command_line
from zbroker.client.records import APP_NOTES, GroupDescription
from zbroker.data.views.definition import newest_note


def group_deletion_warnings(group: GroupDescription) -> Iterator[str]:
    """Yields what deleting a group does to the view or the app that it belongs to."""
    name, notes = group.name, [one.note for one in group.offsets]
    if (view := newest_note(notes)) is not None:
        yield (
            f"the group stores the SQL and the progress of the view {name}. Deleting it neither stops the view nor "
            "deletes its rows. Until a worker stores them again, nothing reports that the rows are out of date"
        )
    if view is not None and view.definition.each:
        yield (
            f"the group also stores which rows of {name} are final. A worker computes those again from the records "
            "that are left, so old totals may shrink"
        )
    if any(note in APP_NOTES for note in notes):
        yield (
            f"the group only shows the lag of the app {name}, which keeps its positions and its state elsewhere. To "
            f"delete those, use `{command_line('app delete', name)}`"
        )
