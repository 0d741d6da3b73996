"""The input changes at random, and the views' topics equal plain DuckDB over all that was sent.

The devices' clock passes both changes of summer time. The test decides by itself which periods are final.
The state folder has files of a few records, which are deleted and damaged at random.
"""

from __future__ import annotations

import random
from datetime import UTC, datetime
from functools import partial
from zoneinfo import ZoneInfo

import pytest
from support.view_checks import AUTUMN, DAY, HOUR, MINUTE, SPRING, ZONE, Sent, ViewProcess, computed, create_table, now

from zbroker import Consumer
from zbroker.client.admin import erase_operations
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.timeout(900)

DEVICES = [f"d{number}" for number in range(5)]
MARGIN_HOURS = 9
UNSET_CLOCK = 946_684_800_000
HOURLY = """select _key as device, time_bucket(interval 1 hour, _timestamp, timestamptz '2026-01-01') as start,
    count(*) as n, {} from readings {} group by all"""
BY_HALL = """select hall, r._timestamp::date as start, count(*) as n, {} as x
    from readings r left join halls using (_key) group by all"""
VIEWS = {
    "hourly": {"sql": HOURLY.format("sum(x) as x", ""), "each": "hour"},
    "by_hall": {"sql": BY_HALL.format("sum(x)"), "each": "day"},
    "best": {
        "sql": """select _key as device, _timestamp::date as start, sum(x) as total from readings group by device, start
            qualify row_number() over (partition by start order by total desc, device) <= 2""",
        "each": "day",
    },
    "steps": {
        "sql": f"""select _key as device, _timestamp::date as start, sum(abs(step)) as steps from (
            select *, if(epoch(_timestamp) - epoch(lag(_timestamp) over one) < {MARGIN_HOURS * 3600},
                x - lag(x) over one, null) as step
            from readings window one as (partition by _key order by _timestamp, _offset)) group by all""",
        "each": "day",
        "margin": f"{MARGIN_HOURS}h",
    },
    "shifts": {
        "sql": f"""select (_timestamp - interval {MARGIN_HOURS} hour)::date as start, count(*) as n
            from readings group by all""",
        "each": "day",
        "margin": f"{MARGIN_HOURS}h",
    },
    "spikes": {"sql": "select _timestamp::date as start, _key as device from readings where x >= 8", "each": "day"},
    "members": {"sql": "select hall from halls"},
    "recent": {"sql": "select _key as device, count(*) as n from journal group by all", "from": "-36500d"},
    "fields": {
        "sql": """select date_trunc('week', _timestamp)::date as start, sum(columns('^(x|new)'))
            from readings group by all""",
        "each": "week",
    },
    "lifetime": {"sql": "select hall, sum(n) as n from by_hall group by all"},
    "shares": {"sql": "select hall, count(*) / sum(count(*)) over () as part from halls group by hall"},
    "places": {"sql": "select _key as device, columns('^(hall|new)') from halls", "key_field": "device"},
    "kept": {"sql": "select _key as device, count(*) as n, sum(x) as x from journal group by all"},
}
BY_DEVICE = ["hourly", "steps", "spikes"]
"""Each of their rows rests on one device's records, so even a final row goes with its device. `best` compares them."""
NOON_ZONE = f"Etc/GMT{datetime.now(UTC).hour - 12:+d}"
"""Its day lasts for the whole test."""
BY_DAY = "select _timestamp::date as day, count(*) as n from live group by all"
PRESENT_VIEWS = {
    "today": {"sql": BY_DAY, "each": "day", "time_zone": NOON_ZONE},
    "last_day": {"sql": BY_DAY, "from": "-1d", "time_zone": NOON_ZONE},
}
EDITS = {
    "hourly": HOURLY.format("max(x::double) as high", "where _key <> 'd1'"),
    "by_hall": BY_HALL.format("min(x::double)"),
    "shares": "select hall is null as is_lost, count(*) as n from halls group by all",
}
EVENTS = ["kill", "edit", "expiry"]
"""What happens in the turns around each change of the clocks, in a random order."""


def period_start(row, each):
    """Returns when a row's period begins."""
    start = datetime.fromisoformat(row["start"])
    if each == "hour":
        # The repeated hour forms one period with its first occurrence.
        first = start.astimezone(ZoneInfo(ZONE)).replace(fold=0)
        return int(first.timestamp() * 1000)
    return int(start.replace(tzinfo=ZoneInfo(ZONE)).timestamp() * 1000)


class History:
    """Changes the input, and knows what the views have to show.

    Attributes:
        complete_from: all records from this time on are still there.
        shown: by view, the rows that it had after the last turn.
        live_kept: how many records of the present day the topic still has.
    """

    def __init__(self, seed, sent, worker, state):
        self.dice = random.Random(seed)
        self.harm = partial(state.harm, random.Random(seed), links=True)
        self.sent = sent
        self.worker = worker
        self.clock = 0
        self.complete_from = 0
        self.shown = dict.fromkeys(VIEWS, ())
        self.final_rows = 0
        self.live_kept = 0
        self._turn = 0
        self._ends = []

    def pass_change_of_clocks(self, change):
        self.clock = change - self.dice.randrange(10 * HOUR, 50 * HOUR)
        events = self.dice.sample(EVENTS, len(EVENTS))
        for event in events if self._turn else ["nothing", *events]:
            print(f"turn {self._turn}: {event}")
            self.take_turn(event, change)
        assert self.clock > change + 2 * HOUR

    def take_turn(self, event, change):
        if event == "expiry":
            self.expire()
            # A worker notices expiry with the next record, or within seconds. Until then, `halls` changes old rows.
            self.send_reading(self.clock + DAY)
            self.check()
        elif event == "edit":
            self.worker.kill()
            for view in self.dice.sample(sorted(EDITS), 2):
                is_edited = self.worker.views[view]["sql"] == EDITS[view]
                self.worker.views[view] = VIEWS[view] if is_edited else {**VIEWS[view], "sql": EDITS[view]}
            self.start_worker()
        elif self._turn:
            self.erase()
        self.send_readings(change)
        self.harm()
        self.change_halls()
        if event == "kill":
            # The kill comes while the worker writes the views, one after the other.
            self.sent.flush()
            self.worker.rows(self.dice.choice(["hourly", "by_hall", "steps"]), timeout=5.0)
            self.worker.kill()
            self.send_odd_records()
            self.start_worker()
        self.send_odd_records()
        self.harm()
        self.check()
        self._ends.append({topic: self.sent.admin.offsets(topic) for topic in ("readings", "journal")})
        self._turn += 1

    def start_worker(self):
        self.worker.start()

    def send_reading(self, at):
        dice = self.dice
        value = {"x": dice.randrange(40) / 4 if self._turn > 2 else dice.randrange(10)}
        if dice.random() < 0.1:
            value[f"new{self._turn // 2}"] = dice.randrange(10)
        device = dice.choice(DEVICES)
        for topic in ("readings", "journal"):
            self.sent.send(topic, device, value, at)

    def send_readings(self, change):
        end = self.clock + 20 * HOUR
        while self.clock < end:
            # Most hours stay empty, since each hour with a record costs a run.
            for _ in range(4):
                self.send_reading(self.clock + self.dice.randrange(20 * MINUTE))
            is_near = change - 2 * HOUR <= self.clock < change + HOUR
            following = self.clock + self.dice.randrange(HOUR if is_near else 8 * HOUR)
            self.clock = min(following, change - 2 * HOUR) if self.clock < change - 2 * HOUR else following

    def send_odd_records(self):
        """Sends records that are late, at the edge of an hour, from today, from years ahead, or without a number."""
        dice = self.dice
        if self._turn == 0 or dice.random() < 0.5:  # a restart may find the present day without any record
            self.sent.send("live", "d0", {"x": 1})
            self.live_kept += 1
        self.sent.send("journal", dice.choice(DEVICES), {"x": 1}, now() + dice.choice([300, 400, 3650]) * DAY)
        for _ in range(4):
            late = self.clock - dice.randrange(3 * DAY)
            self.send_reading(dice.choice([late, late - late % HOUR, late - late % HOUR - 1]))
        if dice.random() < 0.3:
            self.send_reading(UNSET_CLOCK + dice.randrange(DAY))
        for text in dice.sample(['{"x":', '{"x":"n/a"}', '{"x":null}', "[1]", b"\xff\x00", None], 2):
            device, late = dice.choice(DEVICES), self.clock - dice.randrange(DAY)
            for topic in ("readings", "journal"):
                self.sent.send_raw(topic, device, text, None, late)

    def change_halls(self):
        dice = self.dice
        self.sent.send("halls", "spare", {"hall": f"hall-{self._turn}"})
        for device in dice.sample(DEVICES, 3):
            hall = {"hall": dice.choice(["north", "south"])}
            value = dice.choice([hall, hall, hall | {f"new{self._turn}": 1}, {}, None, "malformed"])
            if value == "malformed":
                self.sent.send_raw("halls", device, '{"hall":', None)
            else:
                self.sent.send("halls", device, value)

    def erase(self):
        """Erases a device, some hours, or a device's hours. The worker may be killed before it has followed."""
        dice = self.dice
        device, since = dice.choice(DEVICES), self.clock - dice.randrange(DAY)
        hours = {"since": since, "until": since + dice.randrange(HOUR, DAY)}
        selection = dice.choice([{"key": device}, hours, {"key": device, **hours}])
        print(f"erasing {selection}")
        for topic in ("readings", "journal"):
            self.sent.erase(topic, **selection)
        self.sent.erase("halls", device)
        for view in BY_DEVICE if selection == {"key": device} else ():
            self.shown[view] = [row for row in self.shown[view] if row["device"] != device]

    def expire(self):
        """Deletes each partition's records up to the end of one of the last turns."""
        for view in (view for view, options in VIEWS.items() if "each" in options):
            self.worker.wait_for_no_lag(view, "readings")
        self.worker.wait_for_no_lag("today", "live")
        self.live_kept = self.dice.choice([0, self.dice.randint(0, self.live_kept)])
        self.sent.expire("live", {0: self.sent.admin.offsets("live")[0] - self.live_kept})
        for topic in ("journal", "readings"):
            turns = self._ends[-3:]
            ends = {number: self.dice.choice(turns)[topic][number] for number in turns[0][topic]}
            gone = self.sent.expire(topic, ends, forget=topic == "journal")
        self.complete_from = max([self.complete_from, *(row["_timestamp"] + 1 for row in gone)])

    def is_final(self, view, row):
        options = VIEWS[view]
        margin = MARGIN_HOURS * HOUR if "margin" in options else 0
        return "each" in options and period_start(row, options["each"]) - margin < self.complete_from

    def check(self):
        with self.sent.database() as database:
            for view in VIEWS:
                sql = self.worker.views[view]["sql"]
                if view == "recent":
                    sql = sql.replace("journal", "journal where _timestamp < now() + interval 1 year")
                final = [row for row in self.shown[view] if self.is_final(view, row)]
                rows = final + [row for row in computed(database, sql) if not self.is_final(view, row)]
                self.worker.expect(view, rows)
                self.shown[view] = rows
                self.final_rows += len(final)
                if view == "by_hall":
                    create_table(database, view, rows)
        day = datetime.now(ZoneInfo(NOON_ZONE)).date().isoformat()
        for view in PRESENT_VIEWS:
            self.worker.expect(view, [{"day": day, "n": self.live_kept}] if self.live_kept else [])


def keys_of(servers, view):
    with Consumer(servers, view, start="earliest", until_end=True) as consumer:
        newest = {record.key.decode(): record.value for record in consumer}
    return {key for key, value in newest.items() if value is not None}


@pytest.mark.parametrize("seed", range(10))
def test_views_equal_duckdb_over_what_was_sent(seed, tmp_path, state, monkeypatch):
    # As before `finish-upgrade`: an erased key's final rows go, and none is reopened. `test_life` has the other case.
    monkeypatch.setattr(erase_operations, "REOPEN_LEVEL", 1000)
    state.set_records(8 + seed)
    with running_node(tmp_path / "node", topics={"fsync": "never"}) as node, Sent(node.servers) as sent:
        sent.create("readings", 3, retention="30d")
        sent.create("journal", 2, retention="forever")
        sent.create("halls", 2, cleanup="compact")
        sent.create("live", 1)
        with ViewProcess(tmp_path, node.servers, VIEWS | PRESENT_VIEWS) as worker:
            history = History(seed, sent, worker, state)
            history.pass_change_of_clocks(SPRING)
            history.pass_change_of_clocks(AUTUMN)
            assert history.final_rows
            numbers = range(2, len(history.shown["members"]) + 1)
            assert keys_of(node.servers, "members") == {"all", *(f"all#{number}" for number in numbers)}
            assert "late record of live" not in worker.said
            assert "depends on records outside" not in worker.said
            assert "may be incomplete" not in worker.said
