"""The programs of examples/streams, tested as their authors would test them."""

from __future__ import annotations

import pytest
from streams import nexmark_model
from streams.apps import example, values


@pytest.mark.slow
def test_words_are_counted_across_a_crash() -> None:
    test = example("word_count").simulate(partitions=2)
    test.send("lines", "To be or")
    test.crash()
    test.send("lines", "not to be")
    assert {record.key: record.value["n"] for record in test.read("word-counts")} == {
        "to": 2,
        "be": 2,
        "or": 1,
        "not": 1,
    }


@pytest.mark.slow
def test_sensors_give_averages_and_alarms() -> None:
    test = example("sensors").simulate()
    start = test.now
    for celsius in (95, 20, 91, 92, "broken", 97):
        test.send("readings", {"celsius": celsius}, key="oven")
        test.advance("2s")
    assert values(test, "alarms") == [{"alarm": "too hot", "celsius": 97}]
    assert values(test, "minute-averages") == []
    test.advance("3m")
    assert values(test, "minute-averages") == [
        {"readings": 5, "mean": 79, "peak": 97, "start": start, "end": start + 60_000}
    ]
    assert [(record.key, record.value) for record in test.read("alarms")] == [("oven", {"alarm": "silent"})]
    assert values(test, "bad-readings") == [{"celsius": "broken"}] * 3


@pytest.mark.slow
def test_orders_are_settled() -> None:
    test = example("payments").simulate(partitions={"orders": 3, "payments": 2})
    for number in (1, 2, 3):
        test.send("orders", {"id": number, "customer": "ann", "cents": 100})
    test.advance("14m")
    test.send("payments", {"order": 1, "cents": 100})
    test.send("payments", {"order": 2, "cents": 99})
    assert [(one["order"], one["status"]) for one in values(test, "settlements")] == [(1, "paid"), (2, "wrong amount")]
    test.advance("2m")
    assert values(test, "settlements") == [{"order": 3, "customer": "ann", "status": "unpaid"}]


@pytest.mark.slow
@pytest.mark.parametrize(("partitions", "late_share"), [(1, 0.0), (1, 0.1), (7, 0.1)])
@pytest.mark.long_cases("1-0.0", "7-*")
def test_nexmark_gives_the_rows_of_a_plain_model(partitions: int, late_share: float) -> None:
    topics = nexmark_model.generate(400)
    test = example("nexmark").simulate(partitions=partitions)
    for number, (topic, event) in enumerate(nexmark_model.arrivals(topics, late_share)):
        test.send(topic, event, run=number % 100 == 99)
    for _ in range(150):
        test.step()
    test.finish()  # begins with a crash
    for query, rows in nexmark_model.expected(topics).items():
        assert rows
        assert nexmark_model.rows_of(query, test.read(query)) == rows, query
    assert test.warnings == []
