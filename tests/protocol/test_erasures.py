"""A pack loses the same records as its batches."""

import random

import pytest
from support.packed_topics import pack_of

from zbroker.protocol.batch import encode_batch, read_header, stamped
from zbroker.protocol.erasures import Rule, erase_in_chunk, erased_in_pack, make_erasure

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
    pack, plain = pack_of(batches), b"".join(batches)
    expected = erase_in_chunk(plain, rules)
    assert erase_in_chunk(pack, rules, packs=False) == (pack if expected == plain else expected)


def test_erasures_of_other_keys_and_times_cost_nothing_for_each_record(monkeypatch):
    monkeypatch.setattr(Rule, "erases", lambda *_: pytest.fail("a record was looked at"))
    pack = pack_of(readings(random.Random(1)))
    erasures = make_erasure("a", [(200, 0)], [b"eve"]), make_erasure("b", [(200, 0)], until=0)
    assert not erased_in_pack(pack, read_header(pack), [Rule(erasure, 0) for erasure in erasures])
