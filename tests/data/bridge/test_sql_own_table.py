"""A table that a bridge has created takes every row."""

from __future__ import annotations

import json

import pytest
from support.bridges import fill, query, row_count
from support.sql import as_json, columns_of, rows_of

from zbroker import Producer


def cells(url, topic, *names):
    """Returns some columns of each row, and its misfits."""
    return [
        (*(row[name] for name in names), row.get("_misfits") and json.loads(row["_misfits"]))
        for row in rows_of(url, topic)
    ]


def test_a_value_of_another_type_keeps_no_sale_out(servers, topic, url, load):
    fill(servers, topic, as_json({"article": 1001, "euros": 10, "paid": True}))
    assert load()[0] == 0
    assert "_misfits" not in columns_of(url, topic)
    fill(servers, topic, as_json({"article": "A-17", "euros": 5, "paid": [1], "note": "new"}, {"euros": 20}))
    status, said = load()
    assert (status, """has a value in the column _misfits: the field 'article' is "A-17\"""" in said) == (0, True)
    assert cells(url, topic, "article", "euros", "note") == [
        (1001, 10, None, None), (None, 5, "new", {"article": "A-17", "paid": [1]}), (None, 20, None, None),
    ]  # fmt: skip


def test_fields_that_can_have_no_column_are_misfits(servers, topic, url, load):
    odd = {"": 1, "a\0": 2, "x" * 10_000: 3}
    fill(servers, topic, [*as_json({"euros": 1, **odd}, {"euros": 2, "_misfits": 7}), b"online"])
    assert load()[0] == 0
    expected = [(1, None, odd), (2, 7, None), (None, None, {"_value": "online"})]
    assert cells(url, topic, "euros", "value._misfits") == expected


def test_text_with_nul_is_kept(servers, topic, url, load):
    fill(servers, topic, as_json({"name": "a"}, {"name": "b\0"}))
    assert load()[0] == 0
    assert cells(url, topic, "name")[1] == (("b\0", None) if url.startswith("sqlite") else (None, {"name": "b\0"}))


def test_fields_beyond_the_share_of_a_key_are_misfits(servers, topic, url, load):
    flood = {f"f{number}": number for number in range(1100)}
    with Producer(servers, serializer="json") as producer:
        producer.send(topic, {"euros": 1}, key="till")
        producer.send(topic, {"euros": 2, **flood}, key="faulty")
    assert load()[0] == 0
    assert cells(url, topic, "euros") == [(1, None), (2, flood)]
    assert len(columns_of(url, topic)) == 6


def test_an_update_replaces_a_value_by_its_misfit_and_back(servers, topic, url, load):
    for value, expected in ((20, (20, None)), ("n/a", (None, {"celsius": "n/a"})), (21, (21, None))):
        fill(servers, topic, as_json({"oven": 1, "celsius": value}))
        assert load("--upsert", "oven")[0] == 0
        assert cells(url, topic, "celsius") == [expected]


@pytest.mark.parametrize("is_new", [True, False], ids=["in the first run", "later"])
def test_a_column_of_upsert_takes_text(servers, topic, url, load, is_new):
    fill(servers, topic, as_json({"article": 1001, "stock": 1}))
    if not is_new:
        assert load("--upsert", "article")[0] == 0
    articles = ["A-17", "B-2", 1001, "A-17", 1002]
    fill(servers, topic, as_json(*({"article": one, "stock": stock} for stock, one in enumerate(articles, 2))))
    assert load("--upsert", "article")[0] == 0
    found = query(url, f'select cast(article as text), stock from "{topic}" order by 1')
    assert [tuple(row) for row in found] == [("1001", 4), ("1002", 6), ("A-17", 5), ("B-2", 3)]


def test_long_ids_of_upsert_stay_apart(servers, topic, url, load):
    ids = [1, "1" * 30, "1" * 29 + "2"]
    fill(servers, topic, as_json(*({"id": one} for one in ids)))
    assert load("--upsert", "id")[0] == 0
    found = query(url, f'select cast(id as text) from "{topic}" order by _offset')
    assert [text for (text,) in found] == list(map(str, ids))


def test_a_table_of_the_user_refuses_the_record(servers, topic, url, load):
    query(url, f'create table "{topic}" (article numeric)')
    fill(servers, topic, as_json({"article": "A-17"}))
    status, said = load()
    assert (status, "does not fit table" in said, row_count(url, topic)) == (1, True, 0)
