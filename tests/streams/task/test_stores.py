"""A task's local store, with pending changes on top, against a dict."""

from __future__ import annotations

import contextlib
import random
import re

import pytest

from zbroker.streams.task.pending_store import PendingStore
from zbroker.streams.worker import sqlite_store
from zbroker.streams.worker.sqlite_store import SqliteStore

KEYS = [b"%d%b" % (number, end) for number in range(200) for end in (b"", b"\0")]


@pytest.mark.parametrize("seed", range(10))
def test_the_stores_have_what_a_dict_has_after_writes_of_any_size(seed):
    rng = random.Random(seed)
    model = {}
    with contextlib.closing(SqliteStore()) as local:
        store = PendingStore(local)
        for size in 400, 0, 1, 17, 150, 3, 300, 40:
            changes = {key: rng.choice((None, rng.randbytes(rng.randrange(3)))) for key in rng.sample(KEYS, size)}
            model = {key: value for key, value in sorted((model | changes).items()) if value is not None}
            store.write(changes)
            for limit in -1, 0, 1, 2, 5, 50:
                low, high = sorted(rng.sample(KEYS, 2))
                expected = [(key, value) for key, value in model.items() if low <= key < high]
                assert list(store.scan(low, high, limit).items()) == (expected if limit < 0 else expected[:limit])
            assert store.get_many(KEYS) == model
            local.write(changes)
            assert local.scan(b"", b"\xff") == model


def test_no_statement_has_numbered_placeholders_of_which_python_3_12_3_warns():
    for rows in sqlite_store.ROWS_A_STATEMENT:
        assert not re.search(r"\?[0-9]", sqlite_store._upsert(rows) + sqlite_store._delete(rows))
