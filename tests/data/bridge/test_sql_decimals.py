"""Exact amounts, from a stream app's table to a column of numbers."""

from dataclasses import dataclass
from decimal import Decimal

import msgspec
import pytest
from support.bridges import fill, query
from support.sql import as_json

from zbroker import Producer, Record
from zbroker.data.bridge.sql.rows import Column, Columns, Misfit, Rules
from zbroker.formats.decimals import DECIMALS_HEADER, decimal_fields, decimal_headers
from zbroker.streams import App, last, total

LONG = "12345678901234567890123456789.01"


@dataclass
class Sale:
    amount: Decimal
    article: str = "1.10"


class PackedSale(msgspec.Struct):
    amount: Decimal


def test_totals_are_numbers_where_the_database_has_decimals(servers, topic, url, load):
    app = App("shop")
    app.stream("sales", Sale).aggregate(spent=total("amount"), article=last("article")).to_table("spent")
    with app.simulate() as shop, Producer(servers) as producer:
        for customer, amount in [("ann", "99.10"), ("bob", "2000.00"), ("ann", "0.20")]:
            shop.send("sales", {"amount": amount}, key=customer)
        for row in shop.rows("spent"):
            producer.send(topic, as_json(row.value)[0], key=row.key, headers=row.headers)
    assert load()[0] == 0
    exact = str if url.startswith("sqlite") else Decimal
    expected = [(exact("99.30"), "1.10"), (exact("2000.00"), "1.10")]
    assert query(url, f"select spent, article from {topic} order by _key") == expected


@pytest.mark.parametrize("repeats", [1, 60], ids=["insert", "copy"])
def test_existing_columns_take_decimals(servers, topic, url, load, repeats):
    query(url, f"create table {topic} (a numeric(9, 2), b double precision, c integer, d text)")
    fill(servers, topic, as_json({"a": "1022.50", "b": "0.3", "c": "7.00", "d": "0.10"}) * repeats)
    status, said = load()
    assert (status, "warning" in said) == (0, False)
    assert query(url, f"select a, b, c, d from {topic}") == [(1022.5, 0.3, 7, "0.10")] * repeats


def cell(text, column):
    """Returns what a column of PostgreSQL gets for a text, and the warnings."""
    said = []
    rules = Rules(63, 100, ignores_case=False, has_long_numbers=True)
    columns = Columns({"a": column}, rules, lambda _record, _field, warning: said.append(warning))
    return columns.row(Record("t", 0, 0, 0, None, as_json({"a": text})[0], ())).values["a"], said


def test_no_digit_is_lost_silently():
    assert cell(LONG, Column("number")) == (Decimal(LONG), [])
    assert cell(LONG, Column("number", decimals=1))[1] == [f"is {LONG}, which its column rounds to 1 decimals"]


@pytest.mark.parametrize(
    ("text", "kind"), [(LONG, "float"), ("1E+999", "float"), ("1.5", "integer"), ("007", "number"), ("1,5", "number")]
)
def test_text_that_a_column_would_change_is_refused(text, kind):
    with pytest.raises(Misfit):
        cell(text, Column(kind))


@pytest.mark.parametrize("make", [dict, Sale, PackedSale])
def test_the_header_names_a_rows_decimals(make):
    assert decimal_fields(decimal_headers(make(amount=Decimal(1)))) == ["amount"]
    assert decimal_headers(make(amount="1")) == ()


@pytest.mark.parametrize("header", [None, b"7", b'["\xff"]'])
def test_an_unreadable_header_names_no_field(header):
    assert decimal_fields(((DECIMALS_HEADER, header),)) == []
