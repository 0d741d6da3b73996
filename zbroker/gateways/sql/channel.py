"""The messages between the server and a user's database, which travel through the database's standard streams.

Each is MessagePack behind its length. The server sends `Start` once, and then an `Ask` for each question. Several
questions can be under way at a time, so their messages have a `number`. A question's rows come back already encoded for
the client, so the server need not decode them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import IO, Literal

import msgspec

from zbroker.gateways.sql.copy_statement import CopyFormat
from zbroker.gateways.sql.pg_types import Column
from zbroker.gateways.sql.sql_error import State
from zbroker.gateways.sql.wire import Parameter


class Start(msgspec.Struct, tag=True, frozen=True):
    """The server's first message.

    Attributes:
        key: the content of the user's key file; empty if the cluster has no keys.
        archive: its location, or empty.
        memory: DuckDB's limit in bytes.
    """

    servers: str
    timeout: float
    archive: str
    memory: int
    key: str = ""


class Question(msgspec.Struct, frozen=True):
    """A statement, or a time zone's name.

    Attributes:
        action: `describe` asks only for the types, and `view` for types that also hold the values of later records.
            `zone` asks for the name by which DuckDB knows the zone in `text`.
        settings: the connection's, by their names in lower case.
        views: the columns of the connection's temporary views.
        parameter_oids: one for each parameter; 0 leaves the type open.
        binary: the formats of the result's columns, for `each_format`.
        described: the columns that the client expects, if it has been told of any.
        copy: the format of the rows, if they are for a `copy`.
    """

    action: Literal["run", "describe", "view", "zone"]
    text: str
    database: str = ""
    settings: dict[str, str] = {}
    views: dict[str, list[Column]] = {}
    parameter_oids: list[int] = []
    parameters: list[Parameter] = []
    binary: list[bool] = []
    described: list[Column] | None = None
    copy: CopyFormat | None = None


class Ask(msgspec.Struct, tag=True, frozen=True):
    """Begins the work on a question. The database sends any number of `RowData`, and then `Answer` or `Failure`."""

    number: int
    question: Question


class Cancel(msgspec.Struct, tag=True, frozen=True):
    """Ends the work on a question."""

    number: int


class RowData(msgspec.Struct, tag="Rows", frozen=True):
    """Whole messages for the client, each with one row. If `data` is empty, the earlier rows do not count."""

    number: int
    data: bytes


class Answer(msgspec.Struct, tag=True, frozen=True):
    """The end of a question's result."""

    number: int = 0
    columns: list[Column] = []
    row_count: int = 0
    notes: list[str] = []
    parameter_oids: list[int] = []
    zone: str = ""


class Failure(msgspec.Struct, tag=True, frozen=True):
    """Why a question has no result."""

    number: int
    state: State
    message: str


class Ending(msgspec.Struct, tag=True, frozen=True):
    """Why the database's process is about to end."""

    reason: str


Message = Start | Ask | Cancel | RowData | Answer | Failure | Ending

_DECODER = msgspec.msgpack.Decoder(Message)


def send(pipe: IO[bytes], message: Message) -> None:
    """Writes a message. Raises `OSError` if the other process has ended."""
    data = msgspec.msgpack.encode(message)
    pipe.write(len(data).to_bytes(8))
    pipe.write(data)
    pipe.flush()


def receive_all(pipe: IO[bytes]) -> Iterator[Message]:
    """Yields messages until the other process ends."""
    while size := int.from_bytes(pipe.read(8)):
        data = pipe.read(size)
        if len(data) < size:
            return
        yield _DECODER.decode(data)
