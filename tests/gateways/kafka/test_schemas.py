"""Kafka's schemas, most of which are files in a private folder of kafka-python."""

import pytest

from zbroker.errors import ConfigError
from zbroker.gateways.kafka.apis import table


def test_a_missing_schema_is_named_at_the_start(monkeypatch):
    table.load_schemas()
    monkeypatch.setitem(table.APIS, 999, table.APIS[1]._replace(name="Moved"))
    with pytest.raises(ConfigError, match=r"MovedRequest\.json, which this version of kafka-python lacks"):
        table.load_schemas()
