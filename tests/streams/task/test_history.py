"""Blocks and histories, against a plain dict."""

import contextlib
import random

import pytest

from zbroker.streams.events import END_OF_TIME, NO_TIME
from zbroker.streams.operators.blocks import Blocks
from zbroker.streams.operators.history import Budget, History, entry_name, key_of
from zbroker.streams.state_store import StateStore, time_at, time_bytes
from zbroker.streams.worker.sqlite_store import SqliteStore

KEYS = [b"", b"a", b"a\0", b"a\0b", b"ab", b"\xff" * 3]


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr("zbroker.streams.operators.blocks.BLOCK_BYTES", 200)
    with contextlib.closing(SqliteStore()) as local:
        yield StateStore(local, 1 << 20)


def commit(store, owner):
    owner.save()
    changes = store.changes()
    store.local.write(changes)
    store.commit(changes)


@pytest.mark.parametrize("seed", range(20))
def test_blocks_are_a_sorted_map(store, seed):
    rng, model = random.Random(seed), {}
    names = [b"%03d" % number for number in range(100)]
    for _ in range(40):
        blocks = Blocks(store, b"p")
        for name in rng.sample(names, rng.choice([1, 30])):
            model[name] = blocks.changes[name] = rng.choice([None, rng.randbytes(rng.choice([0, 9, 9, 300]))])
        model = {name: model[name] for name in sorted(model) if model[name] is not None}
        assert blocks.get_many(names) == model
        commit(store, blocks)
        assert list(blocks.committed(b"02", b"07")) == [entry for entry in model.items() if b"02" <= entry[0] < b"07"]
        assert blocks.count == len(model)
    blocks.changes.update(dict.fromkeys(model))
    commit(store, blocks)
    assert (blocks.size, list(store.local.scan(b"", b"z"))) == (0, [b"pn"])


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("keys_kept", [2, 100])
def test_a_history_has_an_entry_or_knows_that_it_may_have_dropped_it(store, keys_kept, seed):
    rng, model, lost = random.Random(seed), {}, set()
    for now in range(60):
        history = History(store, b"p", Budget(600, keys_kept, reach=3))
        times = [time_bytes(now - rng.choice([0, 0, 2, 20])) for _ in range(5)]
        entries = {entry_name(time, rng.choice(KEYS), rng.choice(KEYS)): rng.randbytes(9) for time in times}
        history.update(entries)
        model |= entries
        for _ in range(200):
            for name, value in history.discard(now - 1, rng.choice([1, 100]))[1]:
                assert model.pop(name) == value
                lost.add(name)
            commit(store, history)
            if not history.is_full(now - 1):
                break
        assert not history.is_full(now - 1)
        assert history.between(NO_TIME, END_OF_TIME, KEYS) == sorted(model.items())
        assert all(history.may_have_dropped(time_at(name, 0), key_of(name)) for name in lost)
    assert len(model) < len(lost) / 2
    newest = {key_of(name): time_at(name, 0) for name in sorted([*model, *lost])}
    assert keys_kept == 2 or not any(history.may_have_dropped(time - 2, key) for key, time in newest.items())
