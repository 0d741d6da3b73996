"""The views of the guides, with their SQL and options from the pages, after changes and late records.

Each equals plain DuckDB over what was sent. Where the SQL could miss what the page promises, it equals plain Python.
One node and one worker serve all tests but that with PostgreSQL, and each test allows for the records of the others.
"""

from __future__ import annotations

import itertools
import random
import re
import shlex
from collections import Counter, defaultdict
from datetime import date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy as sa
from docs.pages import DOCS, examples
from support.bridges import BridgeProcess, Postgres, query
from support.patience import PATIENCE
from support.view_checks import (
    AUTUMN,
    DAY,
    HOUR,
    MINUTE,
    SPRING,
    ZONE,
    Sent,
    ViewProcess,
    computed,
    difference,
    now,
)

from zbroker import Consumer
from zbroker.streams import App
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

pytestmark = pytest.mark.timeout(600)

BERLIN = ZoneInfo(ZONE)
PAGES = ("views", "shop-views", "device-views")
REPEATABLE = ("key_field", "whole")


def blocks(page):
    return list(examples((DOCS / f"guides/{page}.md").read_text(encoding="utf-8")))


def commands(start, pages=PAGES):
    """Yields the further words of each command that begins with some words."""
    for block in itertools.chain.from_iterable(map(blocks, pages)):
        for line in re.findall(rf"(?m)^\$ {start} (.*)", block.text.replace("\\\n", "")):
            yield [word for word in shlex.split(line) if word not in ("--until-end", "&")]


def read_views():
    """Returns the pages' views as the entries of a file."""
    views = {}
    for name, sql, *words in commands("zbroker view run"):
        if name != "--config":
            views[name] = {"sql": sql}
            for flag, value in zip(words[::2], words[1::2], strict=True):
                key = flag.removeprefix("--").replace("-", "_")
                views[name][key] = [*views[name].get(key, []), value] if key in REPEATABLE else value
    # The test of silence lets its readings expire, which would make the other tests' periods final.
    views["heard"]["sql"] = views["heard"]["sql"].replace("from ovens", "from beacons")
    return views


def read_topics():
    """Returns the settings of the pages' topics."""
    topics = {"beacons": {}}
    for words in commands("zbroker topic create"):
        names, _, setting = " ".join(words).partition(" --set ")
        topics |= dict.fromkeys(names.split(), dict([setting.split("=")]) if setting else {})
    return topics


VIEWS = read_views()


@pytest.fixture(scope="module")
def one_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture(scope="module")
def sent(one_node):
    with Sent(one_node.servers) as sent:
        for topic, settings in read_topics().items():
            sent.create(topic, 2, **settings)
        yield sent


@pytest.fixture(scope="module")
def worker(one_node, sent, tmp_path_factory):
    with ViewProcess(tmp_path_factory.mktemp("worker"), one_node.servers, VIEWS) as worker:
        wait_for(lambda: all(f" {view}: " in worker.said for view in VIEWS), PATIENCE, "a line about each view")
        first_lines = worker.said
        yield worker
        assert re.findall(r".*(?:keeps trying|may be incomplete).*", worker.said.removeprefix(first_lines)) == []


@pytest.fixture
def dice():
    return random.Random(1)


def by_duckdb(sent, *views):
    """Returns the rows of the last view. Each view may read the views before it."""
    with sent.database() as database:
        for view in views:
            database.execute(f"create table {view} as {VIEWS[view]['sql']}")
        rows = computed(database, f"from {views[-1]}")
    assert rows
    return rows


def local(timestamp):
    return datetime.fromtimestamp(timestamp / 1000, BERLIN)


def day_of(timestamp):
    return local(timestamp).date().isoformat()


def as_text(timestamp):
    """Returns a time as a view writes it."""
    return local(timestamp).isoformat(" ").removesuffix(":00")


def by_key_in_time(rows):
    keyed = defaultdict(list)
    for row in sorted(rows, key=lambda row: row["_timestamp"]):
        keyed[row["_key"]].append(row)
    return keyed.items()


def in_rounds(dice, records, rounds=3):
    """Yields records in their order, a part at a time. A fifth of them is held back, and comes last and reversed."""
    is_late = [dice.random() < 0.2 for _ in records]
    prompt = [record for record, late in zip(records, is_late, strict=True) if not late]
    size = len(prompt) // (rounds - 1) + 1
    for first in range(0, len(prompt), size):
        yield prompt[first : first + size]
    yield list(itertools.compress(records, is_late))[::-1]


def test_each_view_of_the_pages_is_tested_here():
    source = (DOCS.parent / "tests/data/views/test_recipes.py").read_text(encoding="utf-8")
    assert len(VIEWS) > 10
    assert [view for view in VIEWS if f'"{view}"' not in source] == []


# A shop ---


def change_shop(sent, dice, share):
    """Replaces or deletes a share of the rows. Some orders name a customer or a product that does not exist."""
    today = local(now()).date()
    rows = {
        "customers": [{"name": f"c{n}", "city": dice.choice(["Graz", "Linz", "Wien"])} for n in range(12)],
        "products": [{"category": dice.choice(["tea", "rice"])} for _ in range(12)],
        "orders": [
            {
                "day": dice.choice([str(today - timedelta(days)) for days in (0, 30, 31, 31, 90)] + ["soon"]),
                "customer": dice.randrange(14),
                "product": dice.randrange(14),
                "euros": dice.choice([10, 20, 2.5]),
                "status": dice.choice(["open", "open", "shipped", "cancelled"]),
            }
            for _ in range(40)
        ],
    }
    for topic in dice.sample(sorted(rows), 3):
        for number, row in enumerate(rows[topic]):
            if dice.random() < share:
                sent.send(topic, number, None if share < 1 and dice.random() < 0.3 else {"id": number, **row})


def best_products(sent):
    categories = {row["id"]: row["category"] for row in sent.rows("products")}
    revenues = defaultdict(Counter)
    for order in sent.rows("orders"):
        if order["status"] != "cancelled" and order["product"] in categories:
            revenues[categories[order["product"]]][order["product"]] += order["euros"]
    return [
        {"category": category, "product": product, "revenue": sums[product], "place": place}
        for category, sums in revenues.items()
        for place, product in enumerate(sorted(sorted(sums), key=sums.get, reverse=True)[:3], 1)
    ]


def idle_customers(sent):
    first = local(now()).date() - timedelta(30)
    dated = [order for order in sent.rows("orders") if order["day"] != "soon"]
    active = {order["customer"] for order in dated if date.fromisoformat(order["day"]) >= first}
    return [{"id": row["id"], "name": row["name"]} for row in sent.rows("customers") if row["id"] not in active]


def test_a_join_equals_duckdb_in_postgresql_through_the_kill_of_a_worker_and_of_a_node(tmp_path, dice):
    def in_postgresql():
        try:
            rows = query(postgres.url, "select city, orders from cities")
        except sa.exc.ProgrammingError:  # the bridge has not created the table yet
            return []
        return [{"city": city, "orders": float(orders)} for city, orders in rows]

    def expect_equal():
        expected = by_duckdb(sent, "cities")
        worker.expect("cities", expected)
        wait_for(lambda: not difference(in_postgresql(), expected), PATIENCE, f"{expected} in PostgreSQL")

    with (
        Postgres() as postgres,
        ClusterProcesses(tmp_path / "nodes", topics={"fsync": "never"}) as cluster,
        Sent(cluster.servers) as sent,
    ):
        for topic in ("customers", "products", "orders"):
            sent.create(topic, 3, cleanup="compact")
        change_shop(sent, dice, 1)
        with ViewProcess(tmp_path, cluster.servers, {"cities": VIEWS["cities"]}) as worker:
            worker.rows("cities")
            ends = ["topic:cities", f"sql:{postgres.url}"]
            options = ["--servers", cluster.servers, "--table", "cities", "--group", "db"]
            worker.callback(BridgeProcess(tmp_path / "bridge.log", [*ends, *options]).kill)
            expect_equal()

            change_shop(sent, dice, 0.3)
            worker.kill()
            change_shop(sent, dice, 0.3)
            worker.start()
            expect_equal()
            assert "Graz" in [row["city"] for row in in_postgresql()]  # this row will have to be deleted

            change_shop(sent, dice, 0.3)
            cluster.kill(cluster.leader_of("cities"))
            change_shop(sent, dice, 0.3)
            for customer in sent.rows("customers"):
                if customer["city"] == "Graz":
                    sent.send("customers", customer["id"], None)
            expect_equal()


def test_each_view_waits_for_the_first_records(worker):
    first_lines = {view: re.search(rf" {view}: (.*)", worker.said)[1] for view in VIEWS}
    others = {view: line for view, line in first_lines.items() if not line.startswith("waiting for the first records")}
    # `heard` reads no field. `silence` reads only `heard`, and waits at most until that has stored its columns.
    assert others.pop("silence", others["heard"]) == "up to date, after writing 0 changes"
    assert others == {"heard": "up to date, after writing 0 changes"}


def test_joins_shares_rankings_and_idle_customers_follow_changing_tables(sent, worker, dice):
    for share in (1, 0.3, 0.3, 0.3):
        change_shop(sent, dice, share)
        worker.expect("cities", by_duckdb(sent, "cities"))
        worker.expect("shares", by_duckdb(sent, "shares"))
        worker.expect("pending", by_duckdb(sent, "pending"))
        worker.expect("growth", by_duckdb(sent, "growth"))
        worker.expect("recent", lambda: by_duckdb(sent, "recent"))
        worker.expect("overdue", lambda: by_duckdb(sent, "overdue"))
        worker.expect("best", best_products(sent))
        worker.expect("idle", lambda: idle_customers(sent))
        assert idle_customers(sent)
        assert sum(row["percent"] for row in worker.rows("shares")) == pytest.approx(100, abs=0.2)


def test_totals_and_stock_count_late_records(sent, worker, dice):
    for part in in_rounds(dice, [SPRING + number * HOUR for number in range(60)]):
        for at in part:
            product = dice.choice(["assam", "mint", "sencha"])
            sent.send("moves", product, {"product": product, "change": dice.randrange(-9, 20)}, at)
            sent.send("sales", product, {"shop": dice.choice(["north", "south"]), "euros": dice.randrange(99) / 2}, at)
        for view in ("stock", "total", "shops"):
            worker.expect(view, by_duckdb(sent, view))


def takings(sent):
    days = {}
    for purchase in sent.rows("purchases"):
        earlier = [
            price
            for price in sent.rows("prices")
            if price["product"] == purchase["product"] and price["_timestamp"] <= purchase["_timestamp"]
        ]
        day = days.setdefault(day_of(purchase["_timestamp"]), {"unpriced": 0})
        if earlier:
            price = max(reversed(earlier), key=lambda price: price["_timestamp"])
            day["cents"] = day.get("cents", 0) + purchase["units"] * price["cents"]
        else:
            day["unpriced"] += 1
    return [{"day": day, **row} for day, row in days.items()]


def test_a_purchase_has_the_price_of_its_time_also_after_a_late_or_corrected_price(sent, worker, dice):
    prices = [
        [("assam", 400, SPRING - 90 * DAY), ("assam", 450, SPRING + DAY)],
        [("mint", 200, SPRING)],
        [("assam", 410, SPRING - 90 * DAY), ("assam", 430, SPRING - DAY)],
    ]
    times = [SPRING + hours * HOUR for hours in range(-72, 72, 2)]
    for part, changes in zip(in_rounds(dice, times), prices, strict=True):
        for at in part:
            product = dice.choice(["assam", "mint"])
            sent.send("purchases", product, {"product": product, "units": dice.randrange(1, 5)}, at)
        for product, cents, at in changes:
            sent.send("prices", product, {"product": product, "cents": cents}, at)
        worker.expect("takings", takings(sent))
    assert any(row["unpriced"] for row in worker.rows("takings"))


# Devices ---


def moving_averages(readings):
    rows = []
    for oven, own in by_key_in_time(readings):
        for minute in {row["_timestamp"] // MINUTE for row in own}:
            recent = [row["celsius"] for row in own if 0 <= minute - row["_timestamp"] // MINUTE < 10]
            rows.append({"oven": oven, "minute": as_text(minute * MINUTE), "mean": sum(recent) / len(recent)})
    return rows


def hourly_means(readings):
    hours = defaultdict(list)
    for row in readings:
        hours[row["_key"], as_text(row["_timestamp"] // HOUR * HOUR)].append(row["celsius"])
    return [
        {"oven": oven, "hour": hour, "readings": len(values), "mean": sum(values) / len(values)}
        for (oven, hour), values in hours.items()
    ]


def test_means_are_right_through_both_changes_of_summer_time(sent, worker, dice):
    times = [change + dice.randrange(-2 * HOUR, 2 * HOUR) for change in (SPRING, AUTUMN) for _ in range(120)]
    for part in in_rounds(dice, sorted(times + times[::10])):
        for at in part:
            sent.send("ovens", dice.choice(["oven-1", "oven-2"]), {"celsius": dice.randrange(170, 190)}, at)
        worker.expect("smooth", moving_averages(sent.rows("ovens")), tolerance=0.0051)
        worker.expect("hourly", hourly_means(sent.rows("ovens")), tolerance=0.051)
        worker.expect("lifetime", by_duckdb(sent, "hourly", "lifetime"))
    assert {"2026-10-25 02:00:00+02", "2026-10-25 02:00:00+01"} <= {row["hour"] for row in worker.rows("hourly")}


def test_the_hottest_reading_leaves_out_what_is_older_than_15_minutes(sent, worker):
    sent.send("ovens", "oven-3", {"celsius": 200}, now() - MINUTE)
    sent.send("ovens", "oven-3", {"celsius": 300}, now() - 16 * MINUTE)
    sent.send("ovens", "oven-3", {"celsius": 210}, now() - 2 * MINUTE)
    worker.expect("hottest", [{"oven": "oven-3", "celsius": 210}])


@pytest.mark.parametrize(("zone", "first"), [(ZONE, AUTUMN - 2 * HOUR), ("Asia/Kolkata", AUTUMN + HOUR // 2)])
def test_the_table_for_excel_and_the_hourly_view_have_the_hours_of_the_local_clock(site, zone, first):
    [sql] = [words[0] for words in commands("zbroker query", ["queries"]) if "as hour" in words[0]]
    starts = [first + hours * HOUR for hours in range(4)]
    rows = [{"_key": "oven-1", "_timestamp": at + past, "celsius": at} for at in starts for past in (0, HOUR - 1)]
    site.create(retention="forever")
    for row in rows:
        site.send({"celsius": row["celsius"]}, key=row["_key"], at=row["_timestamp"])
    labels = [f"{datetime.fromtimestamp(at / 1000, ZoneInfo(zone)):%Y-%m-%d %H:%M}" for at in starts]
    table = site.query(sql.replace("from readings", "from T"), time_zone=zone)
    assert [tuple(row.values()) for row in table] == [(one, at, at, at) for one, at in zip(labels, starts, strict=True)]
    hourly = f"select epoch_ms(hour) as at, readings from ({VIEWS['hourly']['sql'].replace('from ovens', 'from T')})"
    assert site.query(hourly, time_zone=zone) == [{"at": at, "readings": 2} for at in starts]


WILD_DAYS = {
    "2026-10-26": ([18000, 18001, 4294967.295, 18003, 0.1, 18005, 18006, 1250, 1251], 7),
    "2026-10-27": ([7200, 7202, 7100, 7100.5, 7101], 3),
    "2026-10-28": ([7090, 7091], 1),
}
"""The hourly counters of plug-3, and what it has used."""


def daily_use(readings):
    """Returns each plug's days. Apart from plug-3, a counter falls only at a reset."""
    days = {}
    for plug, own in by_key_in_time(row for row in readings if row["kwh"]):
        for before, row in itertools.pairwise([own[0], *own]):
            day, step = day_of(row["_timestamp"]), row["kwh"] - before["kwh"]
            if plug == "plug-3":
                days[plug, day] = WILD_DAYS[day][1]
            else:
                days[plug, day] = days.get((plug, day), 0) + (step if step >= 0 else row["kwh"])
    return [{"plug": plug, "day": day, "kwh": kwh} for (plug, day), kwh in days.items()]


def test_daily_use_allows_for_late_readings_resets_and_silences(sent, worker, dice):
    readings = []
    totals = {"plug-1": 10.0, "plug-2": 500.0}
    for hours, plug in itertools.product(range(-60, 60, 2), totals):
        totals[plug] = 0.1 if (hours, plug) == (10, "plug-2") else round(totals[plug] + dice.random(), 2)
        readings.append((plug, {"kwh": 0 if dice.random() < 0.05 else totals[plug]}, AUTUMN + hours * HOUR))
    for part in in_rounds(dice, readings):
        for reading in part:
            sent.send("meters", *reading)
        worker.expect("energy", daily_use(sent.rows("meters")))
    sent.send("meters", "plug-1", {"kwh": totals["plug-1"] + 70}, AUTUMN + 12 * DAY)
    worker.expect("meter_days", by_duckdb(sent, "meter_days"))
    worker.expect("energy", daily_use(sent.rows("meters")))
    assert {"plug": "plug-1", "day": "2026-11-06", "kwh": 70} in worker.rows("energy")


def test_daily_use_skips_wild_values_and_the_jumps_of_replaced_counters(sent, worker):
    for day, (counters, _) in enumerate(WILD_DAYS.values(), 1):
        for hour, kwh in enumerate(counters):
            sent.send("meters", "plug-3", {"kwh": kwh}, AUTUMN + day * DAY + hour * HOUR)
    worker.expect("energy", daily_use(sent.rows("meters")))


def hours_in_states(changes):
    present = now()
    hours = Counter()
    for machine, own in by_key_in_time(row for row in changes if row["_timestamp"] <= present):
        for change, following in itertools.pairwise([*own, {"_timestamp": present}]):
            at = change["_timestamp"]
            while at < following["_timestamp"]:
                midnight = datetime.combine(local(at).date() + timedelta(1), time(), BERLIN)
                end = min(following["_timestamp"], int(midnight.timestamp() * 1000))
                hours[machine, change["state"], day_of(at)] += (end - at) / HOUR
                at = end
    return [{"machine": one, "state": state, "day": day, "hours": n} for (one, state, day), n in hours.items()]


def test_a_state_that_lasts_a_week_counts_on_each_of_its_days(sent, worker):
    def expect_after(*changes):
        for machine, state, at in changes:
            sent.send("states", machine, {"state": state}, at)
        worker.expect("durations", lambda: hours_in_states(sent.rows("states")), tolerance=0.051)
        running = [row for row in worker.rows("durations") if row["state"] == "running"]
        return [row["hours"] for row in sorted(running, key=lambda row: row["day"])]

    spring = [("press", "running", SPRING - 3 * DAY), ("press", "idle", SPRING + 4 * DAY)]
    assert expect_after(*spring) == [22, 24, 24, 23, 24, 24, 24, 3]
    autumn = [("press", "idle", AUTUMN + 4 * DAY), ("press", "running", AUTUMN - 3 * DAY)]
    assert expect_after(*autumn)[8:] == [21, 24, 24, 25, 24, 24, 24, 2]
    late = [("press", "idle", SPRING + DAY), ("press", "fault", SPRING + DAY)]
    wrong_clock = ("saw", "running", now() + 3000 * DAY)
    assert expect_after(*late, ("saw", "idle", now() - HOUR), wrong_clock)[:6] == [22, 24, 24, 23, 3, 21]


def test_a_silence_outlasts_the_retention_and_its_alarm_clears(one_node, sent, worker, tmp_path):
    def expect_silent(*silent):
        devices = {row["_key"] for row in sent.rows("beacons")}
        worker.expect("silence", [{"device": device, "silent": device in silent} for device in devices])

    def next_alarm():
        [record] = wait_for(lambda: alarms.poll(1.0, 1), PATIENCE, "an alarm")
        return record.key.decode(), next(iter(record.value))

    sent.admin.create_topic("alarms")
    app = App("quiet", state_dir=str(tmp_path))
    app.stream("silence").alarm("silent", above=0).to("alarms")
    sent.send("beacons", "gone", {"n": 1}, now() - 20 * DAY)
    expect_silent("gone")
    with (
        app.started(one_node.servers),
        Consumer(one_node.servers, "alarms", start="earliest", deserializer="json") as alarms,
    ):
        assert next_alarm() == ("gone", "alarm")
        worker.wait_for_no_lag("heard", "beacons")
        sent.expire("beacons", sent.admin.offsets("beacons"))
        worker.kill()
        worker.start()
        sent.send("beacons", "steady", {"n": 1})
        sent.send("beacons", "steady", {"n": 0}, now() - 2 * DAY)
        sent.send("beacons", "ahead", {"n": 1}, now() + 3000 * DAY)
        expect_silent("gone")
        [ahead] = wait_for(lambda: [row for row in worker.rows("heard", 1.0) if row["device"] == "ahead"], PATIENCE)
        assert datetime.fromisoformat(ahead["time"]) <= local(now() + MINUTE)

        # No record marks the end of the ten minutes.
        sent.send("beacons", "fading", {"n": 1}, now() - 10 * MINUTE + 2000)
        expect_silent("gone", "fading")
        assert next_alarm() == ("fading", "alarm")

        sent.send("beacons", "gone", {"n": 2})
        expect_silent("fading")
        assert next_alarm() == ("gone", "cleared")
