"""Defines `Call`, in which the rewriter passes one function call to the rules for functions. Pure.

A rule only decides which operands a function gets, such as a field's number instead of its sent value. It should not
have to know the call's `distinct`, `filter`, `order by` or window. So a `Call` has the rewritten operands, and
`render`, which writes the user's call with all of those clauses around any operands. For `avg(v) filter (ok)`,
`render("x")` gives the SQL of `avg(x) filter (ok)`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from zbroker.data.queries.sent_values.values import Value


class Render(Protocol):
    def __call__(self, *operands: str, name: str = "", only: str = "") -> str:
        """Returns the user's call with other operands.

        Args:
            name: another function to call.
            only: a further condition for the rows that an aggregate takes.
        """


class Call(NamedTuple):
    """A call.

    Attributes:
        name: in lower case.
        type_of: returns the type of any SQL.
    """

    name: str
    args: Sequence[Value]
    render: Render
    type_of: Callable[[str], str]
    is_distinct: bool = False

    @property
    def operands(self) -> list[str]:
        """The SQL of the operands as they are."""
        return [one.sql for one in self.args]

    def with_first(self, first: str) -> str:
        """Returns the call with another first operand."""
        return self.render(first, *self.operands[1:])
