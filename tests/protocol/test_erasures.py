"""A pack loses the same records as its batches."""

import random

import msgspec
import pytest
from support.packed_topics import pack_of

from zbroker.protocol import erasures as module
from zbroker.protocol.batch import APPEND_TIME, encode_batch, read_header, stamped
from zbroker.protocol.erasures import Rule, Rules, erase_in_chunk, erased_in_pack, make_erasure, rules_for
from zbroker.protocol.messages import Erasure
from zbroker.protocol.packs import read_max_timestamp

KEYS = (b"ann", b"bob", None)


def readings(rng):
    batches = []
    for offset in range(0, 200, 2):
        time = max(0, offset - 20)
        records = [(0, rng.choice(KEYS), b"21.5", ()) for _ in range(2)]
        batches.append(stamped(encode_batch(records, base_timestamp=time, max_timestamp=time), offset, 500, 0, 0, 0)[0])
    return batches


@pytest.mark.parametrize("seed", range(12))
def test_a_pack_loses_the_same_records_as_its_batches(seed):
    rng = random.Random(seed)
    batches, rules = readings(rng), []
    for name in "ab":
        since = rng.choice([0, 1, 100, 178, 179])
        keys = rng.sample([b"ann", b"bob", b"eve"], rng.randrange(3))
        erasure = make_erasure(name, [(rng.choice([1, 99, 200]), 0)], keys, since, since + rng.choice([1, 200]))
        rules.append(Rule(erasure, 0))
    rules = Rules(rules)
    pack, plain = pack_of(batches), b"".join(batches)
    expected = erase_in_chunk(plain, rules)
    assert erase_in_chunk(pack, rules, packs=False) == (pack if expected == plain else expected)


def test_a_pack_loses_the_records_from_before_the_leaders_clock_was_set_back():
    batch = encode_batch([(0, b"ann", b"21.5", ())], base_timestamp=1, max_timestamp=1)
    times = [*range(9000, 9010), *range(2000, 2010)]
    pack = pack_of([stamped(bytes(batch), at, time, at, 0, APPEND_TIME)[0] for at, time in enumerate(times)])
    rules = rules_for([make_erasure("a", [(20, 0)], since=9000)], 0)
    assert erased_in_pack(pack, read_header(pack), rules) == list(range(10))
    assert read_max_timestamp(pack, 0, read_header(pack)) == 9009


def test_erasures_of_other_keys_and_times_cost_nothing_for_each_record(monkeypatch):
    monkeypatch.setattr(Rule, "erases", lambda *_: pytest.fail("a record was looked at"))
    pack = pack_of(readings(random.Random(1)))
    erasures = make_erasure("a", [(200, 0)], [b"eve"]), make_erasure("b", [(200, 0)], until=0)
    assert not erased_in_pack(pack, read_header(pack), rules_for(erasures, 0))


@pytest.mark.parametrize("seed", range(5))
def test_rules_together_erase_what_any_of_them_erases(seed):
    rng, keys = random.Random(seed), [b"%d" % number for number in range(6)]
    erasures = []
    for number in range(12):
        since, until = rng.choice([None, rng.randrange(20)]), rng.choice([None, rng.randrange(20, 24)])
        selection = rng.sample(keys, rng.choice([0, 1, 1, 1, 2])), since, rng.choice([until, (since or 0) + 2])
        once, salt = rng.choice([None, f"name {number}"]), rng.choice(["", "topic", "restored topic"])
        erasures.append(make_erasure(str(number), [(rng.randrange(10), rng.randrange(3))], *selection, once, salt=salt))
    rules = rules_for(erasures, 0)
    records = [(rng.randrange(11), rng.randrange(4), rng.randrange(25), rng.choice([*keys, None])) for _ in range(400)]
    expected = [any(rule.erases(*record) for rule in rules) for record in records]
    assert [rules.erases(*record) for record in records] == expected
    assert 0 < sum(expected) < len(records)
    for key in (*keys, None):
        assert set(rules.with_key(key)) == {rule for rule in rules if rule.has_key(key)}


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_thousand_erasures_cost_a_read_what_one_erasure_of_their_keys_does(monkeypatch, is_packed):
    keys = [b"ann", *(b"customer %d" % number for number in range(999))]
    one = [make_erasure("all", [(200, 0)], keys, salt="topic")]
    many = [make_erasure(key.decode(), [(200, 0)], [key], once=key.decode(), salt="topic") for key in keys]
    many += [make_erasure(f"day {day}", [(200, 0)], since=day, until=day + 1) for day in range(1000, 2000)]
    batches, calls = readings(random.Random(1)), []
    for owner, name in (module, "key_digest"), (Rule, "erases"):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, real=real: calls.append(1) or real(*given))

    def read(erasures):
        calls.clear()
        return erase_in_chunk(pack_of(batches) if is_packed else b"".join(batches), rules_for(erasures, 0)), len(calls)

    assert read(many) == read(one)
    assert calls


def test_a_client_that_knows_no_shared_salt_finds_the_same_keys():
    erasure = make_erasure("e", [(5, 0)], [b"ann"], once="fix", salt="topic")
    wire = msgspec.to_builtins(erasure)
    assert wire.pop("name") == erasure.once == module.once_digest("fix")
    assert erasure.keys == (module.key_digest(wire["once"] or wire["id"], b"ann"),)


def test_an_erasure_of_0_28_keeps_its_name_and_its_salt():
    name = module.once_digest("fix")
    stored = msgspec.msgpack.encode(
        {"id": "e", "ends": [(5, 0)], "keys": [module.key_digest(name, b"ann")], "once": name}
    )
    erasure = msgspec.msgpack.decode(stored, type=Erasure)
    assert (erasure.once, rules_for([erasure], 0).erases(0, 0, 0, b"ann")) == (name, True)
    assert msgspec.msgpack.encode(make_erasure("e", [(5, 0)], [b"ann"], once="fix")) == stored
