"""The console's pure parts, against plain models."""

from __future__ import annotations

import random
import tracemalloc
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zbroker import GroupDescription, GroupOffset, Record
from zbroker.client.records import (
    ClusterDescription,
    ClusterOverview,
    NodeDescription,
    PartitionDescription,
    TopicDescription,
)
from zbroker.gateways.reading.chunk import Chunk
from zbroker.operations.console.access import IDLE_S, VISITS_MAX, Visits
from zbroker.operations.console.forms import PREVIEW_BYTES, detail_of
from zbroker.operations.console.search import ROWS_MAX, Scan, Search
from zbroker.operations.console.tail import Tail
from zbroker.operations.console.views import ClusterView, GroupsView, RateMeter, to_json


def record(partition: int, offset: int, timestamp: int = 0, value: bytes | None = b"") -> Record:
    return Record("t", partition, offset, timestamp, None, value, ())


def read_page(logs: list[list[Record]], end: int, origins: list[int], backward: bool) -> tuple[Any, int]:
    """A page of the records that are no tombstones, and how many fetches it took."""
    scans = [Scan(number, 0, end, origin, backward=backward) for number, origin in enumerate(origins)]
    search, fetches = Search(scans, backward=backward), 0
    while unfinished := search.unfinished():
        scan, fetches = unfinished[fetches % len(unfinished)], fetches + 1
        found = [one for one in logs[scan.partition] if one.offset >= scan.offset][: (30, 500)[fetches % 2]]
        chunk = Chunk(found, found[-1].offset + 1 if found else end, end, 100 * len(found))
        scan.on_chunk(chunk, [one for one in found if one.value is not None])
        search.merge()
    return search.page(newest_first=backward), fetches


@pytest.mark.parametrize("backward", [True, False])
def test_pages_have_each_match_once_whatever_the_gaps_and_timestamps(backward: bool) -> None:
    for seed in range(25):
        chance, end = random.Random(seed), 2000
        logs = [
            [
                record(number, offset, (offset, 0, chance.randrange(99))[seed % 3], chance.choice([b"", b"", None]))
                for offset in sorted(chance.sample(range(end), chance.choice([0, 5, 300, 900])))
            ]
            for number in range(chance.randint(1, 4))
        ]
        origins, rows = [end * backward] * len(logs), []
        while (page := read_page(logs, end, origins, backward)[0])["rows"]:
            assert len(rows) % ROWS_MAX == 0, seed
            rows += page["rows"]
            origins = [one["first" if backward else "next"] for one in page["ranges"]]
        for number, log in enumerate(logs):
            expected = sorted((one.offset for one in log if one.value is not None), reverse=backward)
            assert [row.offset for row in rows if row.partition == number] == expected, seed


def test_a_gap_of_a_trillion_offsets_takes_a_few_fetches() -> None:
    page, fetches = read_page([[record(0, 3), record(0, 10**12)]], 10**12 + 1, [10**12 + 1], True)
    assert [row.offset for row in page["rows"]] == [10**12, 3]
    assert fetches < 25


def test_a_tail_keeps_a_partitions_order_when_its_clock_goes_back() -> None:
    tail = Tail({0: 0})
    for offset in range(300):
        tail.on_chunk(0, Chunk([], offset + 1, 305), [record(0, offset, -offset)])
    update = tail.take()
    assert ([row.offset for row in update.rows], update.skipped, update.behind) == (list(range(299, 99, -1)), 100, 5)


@given(st.binary())
@example(b"[" * 20_000)
@example(b"\x91" * 1020 + b"\x01")
@example(b"\xdd\xff\xff\xff\xff")
@example(b"\x81\x80\x01")
@example(b'"\\ud800"')
def test_any_bytes_can_be_shown(data: bytes) -> None:
    detail = detail_of(record(0, 0, value=data), whole=False)
    assert detail["value"][-1].form == "hex"
    assert len(to_json(detail)) < 10 * PREVIEW_BYTES


@pytest.mark.slow
def test_lengths_that_a_value_only_claims_take_no_memory() -> None:
    nested_arrays = (b"\xdc\x7d\x00" * 500).ljust(32_000, b"\xc1")
    tracemalloc.start()
    try:
        detail_of(record(0, 0, value=nested_arrays), whole=False)
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


def test_a_group_says_when_its_lag_will_be_gone() -> None:
    def look(offset: int, time: int) -> Any:
        offsets = (GroupOffset("t", 0, offset, 1000, 1000 - offset, time=time),)
        return view.describe([GroupDescription("g", "node1", "stable", 1, "sticky", 1, (), offsets)], "")[0]["pace"]

    view = GroupsView()
    assert look(0, 0) is None
    assert look(0, 0) == {"rate": 0, "seconds_left": None}
    assert look(100, 2000) == look(100, 2000) == {"rate": 50, "seconds_left": 18}


def test_a_group_without_a_lag_shows_the_records_that_it_has_missed():
    offsets = (GroupOffset("t", 0, 3, 10, 0, deleted=7),)
    [group] = GroupsView().describe([GroupDescription("g", "node1", "empty", 1, "sticky", 1, (), offsets)], "g")
    assert (group["lag"], group["deleted"], group["offsets"][0]["deleted"]) == (0, 7, 7)


def test_visits_are_limited_and_end_when_idle() -> None:
    visits = Visits(print)
    assert visits.token != Visits(print).token
    oldest, *others, newest = (visits.begin(None, now) for now in range(VISITS_MAX + 1))
    assert visits.find(oldest.cookie, oldest.proof, 50) is None
    assert visits.find(newest.cookie, newest.proof, 100) is newest
    visits.end_idle(IDLE_S + 50)
    assert [one for one in (*others, newest) if not one.ended.is_set()] == [newest]


def test_the_first_page_leaves_internal_topics_out_of_rates_and_sizes() -> None:
    def topic(name: str, rate: float) -> TopicDescription:
        part = PartitionDescription(0, "a", 0, ("a", "b"), ("a", "b"), size=int(rate) * 100, records_rate=rate)
        return TopicDescription(name, name, {"replicas": 2}, (part,))

    cluster = ClusterDescription("id", "lab", "a", 1, (NodeDescription("a", "h", 1), NodeDescription("b", "h", 2)))
    view = ClusterView(RateMeter())
    view.on_figures(ClusterOverview(cluster, (topic("ovens", 8), topic("__groups", 6), topic("_streams.a.b", 80))), 1)
    found = view.describe("")
    assert [(node["rate"], node["stored"], node["leading"]) for node in found["nodes"]] == [(8, 800, 3), (0, 800, 0)]
    assert found["links"] == [("a", "b", 8)]
