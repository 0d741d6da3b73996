"""Finds the columns that the catalog lists for a topic, without copying it.

Tools remember types. So every number of JSON is a double here, although a query may find that all are whole.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.records import Record
from zbroker.data.archive.columns import ARROW_TYPES, FIRST_COLUMNS, ColumnType, Layout, declared_types
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.folders import TopicArchive
from zbroker.data.archive.log_reader import LogReader
from zbroker.data.queries.session import open_archive
from zbroker.data.queries.topic_table import LIVE_ARRIVAL, SAMPLE_RECORDS, TopicTable, learn_newest_fields
from zbroker.data.queries.view_columns import newest_types
from zbroker.data.queries.views import SQL_TYPES
from zbroker.gateways.sql import pg_types
from zbroker.gateways.sql.database.copies import Copies
from zbroker.gateways.sql.database.rights import Rights
from zbroker.gateways.sql.pg_types import PgType
from zbroker.protocol.messages import Topic


class TopicColumns:
    """The tables that a user sees.

    Args:
        archive: its location, or empty.
    """

    def __init__(self, client: BatchClient, rights: Rights, copies: Copies, archive: str) -> None:
        self._client = client
        self._rights = rights
        self._copies = copies
        self._archive = archive

    def readable(self, topics: Mapping[str, Topic]) -> list[Topic]:
        """Returns those of the user's topics of which a node confirms the right `read`."""
        refused = self._rights.refusals(topics.values())
        return [topic for name, topic in topics.items() if name not in refused]

    def of(self, topic: Topic) -> dict[str, PgType]:
        """Returns the columns of a topic's copy or archive, of its schema, and of its newest records."""
        table = TopicTable(self._known_layout(topic))
        declared = declared_types(topic.schema)
        converter = Converter(table.layout, table.add_columns, declared, raw=False, schema=topic.schema)
        led = [one.partition for one in topic.partitions if one.leader is not None]
        histories = [PartitionHistory(self._client, topic, number) for number in led]
        learn_newest_fields(self._client, histories, converter)
        sql_types = self._view_types(histories) if converter.is_table else {}
        table.add_columns(declared)
        table.add_columns(dict.fromkeys(sql_types, "text"))
        own = {name: _type_named(SQL_TYPES[kind]) for name, kind in FIRST_COLUMNS.items()}
        columns = table.layout.columns
        sent = {one.name: _type_of(declared.get(one.field, one.type)) for one in columns}
        typed = {one.name: pg_types.type_of(sql_types[one.field]) for one in columns if one.field in sql_types}
        return own | sent | typed

    def _view_types(self, histories: list[PartitionHistory]) -> dict[str, str]:
        records: list[Record] = []
        for history in histories:
            first = max(history.start, history.end - SAMPLE_RECORDS)
            reader = LogReader(self._client, history.topic, history.partition, first, lambda _damaged: None)
            records += itertools.chain.from_iterable(reader.pieces(history.end))
        return newest_types(sorted(records, key=lambda record: record.arrival or 0))

    def _known_layout(self, topic: Topic) -> Layout:
        feed = self._copies.feed_of(topic)
        if feed and feed.topic.erasures == topic.erasures and (copy := feed.copy):
            return copy.table.layout
        archived = TopicArchive(open_archive(self._archive), topic.name).newest_layout() if self._archive else None
        return archived or Layout(topic.name, arrival=LIVE_ARRIVAL)


def _type_of(kind: ColumnType) -> PgType:
    return pg_types.JSON if kind == "json" else _type_named(SQL_TYPES[ARROW_TYPES[kind]])


def _type_named(name: str) -> PgType:
    return pg_types.TIMESTAMPTZ if name == "timestamptz" else pg_types.type_of(name.upper())
