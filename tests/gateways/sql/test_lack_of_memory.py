"""A query that lacks memory is run once more, since another query may have held the memory."""

from __future__ import annotations

import contextlib
from unittest import mock

import duckdb
import pytest

from zbroker.gateways.sql.channel import Answer, Question
from zbroker.gateways.sql.database.answers import Answers
from zbroker.gateways.sql.database_process import Result


def answer(*attempts):
    """Returns the rows that are passed on. Each attempt is its rows, and whether it then lacks memory."""
    left, sent = list(attempts), []

    def attempt(_question, _job, send):
        rows, lacks_memory = left.pop(0)
        for row in rows:
            send(row)
        if lacks_memory:
            raise duckdb.OutOfMemoryException("Out of Memory Error")
        return Answer()

    def send(rows):
        sent[:] = [*sent, rows] if rows else []  # see `channel.RowData`

    Answers.answer(mock.Mock(_attempt=attempt), Question("run", "select 1"), mock.Mock(), send)
    return sent


def test_the_second_attempt_answers():
    assert answer(([], True), ([b"row"], False)) == [b"row"]


def test_there_is_no_third_attempt():
    with pytest.raises(duckdb.OutOfMemoryException):
        answer(([], True), ([], True), ([b"row"], False))


def test_no_row_is_sent_twice():
    assert answer(([b"row"], True), ([b"row"], False)) == [b"row"]


def test_the_server_forgets_the_rows_of_a_failed_attempt():
    with contextlib.closing(Result()) as result:
        for rows in (b"first attempt", b"", b"row"):
            result.add(rows)
        assert result.size == len(b"row")
