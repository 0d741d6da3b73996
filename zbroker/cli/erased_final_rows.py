"""Tells the user of `zbroker topic erase` what happens to the final rows of views, before the question and afterwards.

A view's final row may be the only copy of records that have expired, and cannot be computed again. An erasure deletes
the final rows that it *covers*: those that can have counted only erased records. That is a loss which the command line
does not show, so the rows are counted, and a script has to agree with `--yes`. A final row that may count other records
too stays, with the erased records in it, and the user gets advice on that.

For an erasure of a period, views delete covered rows only if it has the flag `reopens`, which this module decides. It
leaves the flag out if rows may go that cannot be counted, as in a mirror's views, and nobody can be asked or has given
`--yes`. A repeated `--once` keeps the flag of its first run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from zbroker.base.text import format_count, join_names
from zbroker.cli.errors import error_sentence
from zbroker.cli.parsing import connection_options
from zbroker.cli.terminal import can_ask, print_error, print_info
from zbroker.client.admin import erase_operations
from zbroker.client.admin.operations import Operation, Result
from zbroker.client.admin.selected_records import Selection
from zbroker.client.periods import ALWAYS
from zbroker.data.views.erasures import advise_on_final_rows
from zbroker.errors import ZBrokerError
from zbroker.operations.consequences.final_views import ErasedFinals, find_erased_finals
from zbroker.protocol import messages
from zbroker.protocol.erasures import once_digest

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin


class FinalRowsPlan(NamedTuple):
    """What an erasure does to final rows.

    Attributes:
        selection: with `reopens`, if the erasure is to have it.
        problem: why nothing is known about the views; empty if `found` has them.
    """

    selection: Selection
    found: ErasedFinals
    problem: str = ""

    @property
    def rows(self) -> str:
        """The rows that are deleted, in words; empty if there are none."""
        found = self.found
        about = "up to " * found.is_estimate
        counted = [f"{about}{format_count(count, 'final row')} of {name}" for name, count in found.deleted.items()]
        if places := ["any view"] if self.problem and self.selection.reopens else found.uncounted:
            counted.append(f"an unknown number of final rows of {join_names(places)}")
        return join_names(counted) if counted else ""

    @property
    def loss(self) -> str:
        """What a script has to agree to with `--yes`; empty if there is no such loss."""
        return self.rows and f"delete {self.rows}"

    def warn(self) -> None:
        """Says, before the question, which rows go and which stay."""
        if self.problem:
            print_error(f"cannot tell which views lose final rows: {self.problem}", kind="warning")
        elif self.rows:
            print_error(
                f"this also deletes {self.rows}. They may be the only copy of records that have expired, and only a "
                "new load brings them back",
                kind="warning",
            )
        if self.found.has_hidden_views and self.selection.reopens:
            print_error("views that you may not see also delete the final rows that this covers", kind="warning")
        if self.found.mirrors:
            mirrors = ", ".join(f"the mirror {name}" for name in self.found.mirrors)
            print_info(f"any views of {mirrors} also delete the final rows that this covers, which are not counted")
        if self.found.keeping:
            names = join_names(self.found.keeping)
            print_error(f"final rows that may also count other records stay, in {names}", kind="warning")

    def report(self, *, is_new: bool = True) -> None:
        """Says, after the erasure, which rows go, and how to remove those that stay."""
        if is_new and self.rows:
            print_info(f"the views delete {self.rows} when they follow")
        for name, is_certain in self.found.keeping.items():
            print_error(
                f"the view {name} {'keeps' if is_certain else 'may keep'} final rows, which may count erased records; "
                f"{advise_on_final_rows(name, **connection_options())}",
                kind="warning",
            )


def plan_final_rows(admin: Admin, topic: messages.Topic, selection: Selection, *, yes: bool) -> FinalRowsPlan:
    """Counts the final rows that an erasure deletes, and decides whether it reopens them."""

    def run(operation: Operation[Result]) -> Result:
        return admin._run(operation, timeout_each_step=True)

    made = [one for one in topic.erasures if selection.once is not None and one.once == once_digest(selection.once)]
    reopens = made[0].reopens if made else selection.can_reopen and run(erase_operations.can_reopen())
    plan = _count(run, topic, selection._replace(reopens=reopens))
    is_uncounted = plan.found.has_hidden_views or bool(plan.found.mirrors)
    is_unasked = is_uncounted and not (made or yes or can_ask() or plan.rows)
    if reopens and is_unasked and selection.period != ALWAYS:  # nobody has agreed to a loss that cannot be counted
        return _count(run, topic, selection)
    return plan


def _count(
    run: Callable[[Operation[ErasedFinals]], ErasedFinals], topic: messages.Topic, selection: Selection
) -> FinalRowsPlan:
    try:
        return FinalRowsPlan(selection, run(find_erased_finals(topic, selection.erasure("", ()))))
    except ZBrokerError as error:
        return FinalRowsPlan(selection, ErasedFinals(), error_sentence(error))
