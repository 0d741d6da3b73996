"""A large JSON object is parsed a bounded number of times, and no object waits for a later chunk."""

from __future__ import annotations

import json
import random

import pytest

from zbroker.formats import json_splitter
from zbroker.formats.json_splitter import Splitter

SCALARS = [0, -1200, 1.5e-70, 100.001, True, None, "", '}\\"{,[', "\\", "é😀\n", "a  long text, " * 3]
DAMAGE = [*'{}[]",:\\\n\t0e', "", "NaN", "\\u12", "\\ud800", "\n\u00a0", "\n\ufeff", " " * 30, "\udcff"]


def random_value(rng, depth):
    if not depth or rng.random() < 0.3:
        return rng.choice(SCALARS)
    items = [random_value(rng, depth - 1) for _ in range(rng.randrange(4))]
    return items if rng.random() < 0.5 else {f"{at}}}": item for at, item in enumerate(items)}


def in_chunks(text, size):
    return [text[at : at + size] for at in range(0, len(text), size)]


def random_results(seed, options):
    rng = random.Random(seed)
    objects = [{"value": random_value(rng, 3)} for _ in range(3)]
    indent = rng.choice([None, 2])
    text = rng.choice(["", "\n"]).join(json.dumps(one, indent=indent) for one in rng.choice([objects, [objects]]))
    for _ in range(rng.randrange(4)):
        at = rng.randrange(len(text))
        text = text[:at] + rng.choice(DAMAGE) + text[at + rng.randrange(2) :]
    splitter = Splitter(rng.choice([80, 10_000]), compact=True, **options)
    chunks = in_chunks(text, rng.choice([1, 3, 7, 20, 50]))
    return [(splitter.feed(chunk), splitter.unfinished_line) for chunk in [*chunks, None]]


@pytest.mark.parametrize("options", [{}, {"on_constant": len}], ids=["refusing NaN", "taking NaN"])
def test_each_chunk_gives_the_same_pieces_as_if_the_whole_object_were_parsed(monkeypatch, options):
    with_outlines = [random_results(seed, options) for seed in range(1000)]
    monkeypatch.setattr(json_splitter._Pending, "is_open_object", lambda *_: False)
    for seed, results in enumerate(with_outlines):
        assert results == random_results(seed, options), seed


@pytest.mark.parametrize("indent", [None, 2, "\u00a0"])
@pytest.mark.parametrize("before", ["", "[", '{"value":1}\n'])
@pytest.mark.parametrize(
    "value",
    ['{"°C":181},\\' * 3000, [{"a": [-1.5, True]}] * 3000, {str(n): {} for n in range(3000)}],
    ids=["text", "list", "object"],
)
def test_a_large_object_takes_linear_work_and_comes_with_its_last_chunk(monkeypatch, value, before, indent):
    parsed = []
    text = before + json.dumps({"value": value}, indent=indent)
    splitter = Splitter(len(text), compact=False)
    parse = splitter._skip_object
    monkeypatch.setattr(splitter, "_skip_object", lambda text, *at: parsed.append(len(text)) or parse(text, *at))
    *_, last = map(splitter.feed, in_chunks(text, 499))
    assert list(map(json.loads, last.objects)) == [{"value": value}]
    assert sum(parsed) < 3 * len(text)


def test_an_object_behind_whole_lines_needs_no_newline():
    pieces = Splitter(100, compact=False).feed('{"value":1}\n{"value":2}')
    assert (pieces.lines, pieces.objects) == ([1, 2], [b'{"value":1}', b'{"value":2}'])


def test_the_rest_of_a_refused_line_is_not_kept():
    splitter = Splitter(1000, compact=False)
    for chunk in ['{"value":"', *["}" * 500] * 20]:
        splitter.feed(chunk)
        assert splitter._pending.size <= 1000
    assert splitter.feed('"}\n{"value":2}').objects == [b'{"value":2}']
