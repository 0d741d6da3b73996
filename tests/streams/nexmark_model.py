"""Nexmark events, and the rows of the nine queries, computed from whole lists without the stream engine."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from zbroker import Record

Event = dict[str, Any]
Topics = dict[str, list[Event]]
BEGIN = 1_436_918_400_000


def generate(bids: int, seed: int = 0) -> Topics:
    """A minute of events, in the order of time."""
    rng, people = random.Random(seed), bids // 10

    def moments(count: int) -> Iterable[tuple[int, int]]:
        return enumerate(sorted(BEGIN + rng.randrange(60_000) for _ in range(count)), 1000)

    def anyone() -> int:
        return 1000 + rng.randrange(people)

    return {
        "person": [
            {"id": n, "name": f"p{n}", "city": "bend", "state": rng.choice(["or", "CA", "wa"]), "date_time": at}
            for n, at in moments(people)
        ],
        "auction": [
            {"id": n, "seller": anyone(), "category": rng.randint(10, 12), "date_time": at, "expires": at + 20_000}
            for n, at in moments(people)
        ],
        "bid": [
            {"auction": anyone(), "bidder": anyone(), "price": rng.randrange(10**6), "date_time": at}
            for _, at in moments(bids)
        ],
    }


def arrivals(topics: Topics, late_share: float, seed: int = 0) -> list[tuple[str, Event]]:
    """All events in the order in which they are sent: a share of them up to 5 s late."""
    rng = random.Random(seed)
    events = [(topic, event) for topic, some in topics.items() for event in some]
    return sorted(events, key=lambda one: one[1]["date_time"] + (rng.random() < late_share) * rng.randint(1, 5000))


def rows_of(query: str, records: Iterable[Record]) -> list[Any]:
    if query in ("q4", "q18"):
        records = {record.key: record for record in records}.values()
    return sorted(record.value for record in records)


def expected(topics: Topics) -> dict[str, list[Any]]:
    persons, auctions = ({one["id"]: one for one in topics[name]} for name in ("person", "auction"))
    bids = [(one["auction"], one["bidder"], one["price"], one["date_time"]) for one in topics["bid"]]
    sales = [(persons[one["seller"]], one) for one in auctions.values() if one["seller"] in persons]
    winning, highest, by_category, hopping, sessions = (
        Counter(),
        Counter(),
        defaultdict(list),
        defaultdict(Counter),
        defaultdict(list),
    )
    for auction, bidder, price, at in bids:
        if auction in auctions and auctions[auction]["date_time"] <= at <= auctions[auction]["expires"]:
            winning[auction] = max(winning[auction], price)
        highest[at - at % 10_000] = max(highest[at - at % 10_000], price)
        for back in range(0, 10_000, 2000):
            hopping[at - at % 2000 - back][auction] += 1
        if not sessions[bidder] or at - sessions[bidder][-1][-1] >= 10_000:
            sessions[bidder].append([])
        sessions[bidder][-1].append(at)
    for auction, price in winning.items():
        by_category[auctions[auction]["category"]].append(price)
    most = {start: max(found.values()) for start, found in hopping.items()}
    rows = {
        "q1": [(auction, bidder, round(price * 0.908, 3), at) for auction, bidder, price, at in bids],
        "q2": [(auction, price) for auction, _, price, _ in bids if auction in (1007, 1020, 2001, 2019, 2087)],
        "q3": [
            (p["name"], p["city"], p["state"], a["id"])
            for p, a in sales
            if a["category"] == 10 and p["state"].lower() in ("or", "id", "ca")
        ],
        "q4": [(category, sum(prices) / len(prices)) for category, prices in by_category.items()],
        "q5": [(start, one, n) for start, found in hopping.items() for one, n in found.items() if n == most[start]],
        "q7": highest.items(),
        "q8": {
            (p["id"], p["name"], p["date_time"] // 10_000 * 10_000)
            for p, a in sales
            if p["date_time"] // 10_000 == a["date_time"] // 10_000
        },
        "q11": [(bidder, one[0], one[-1], len(one)) for bidder, some in sessions.items() for one in some],
        "q18": {(bidder, auction): (bidder, auction, at) for auction, bidder, _, at in bids}.values(),
    }
    return {query: sorted(map(list, found)) for query, found in rows.items()}
