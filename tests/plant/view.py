"""The part that keeps a query's result up to date: `zbroker view run`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import ClassVar

from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import PROGRAMS, ZBROKER, Reader

from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY

SQL = 'select _timestamp::date as day, n, count(*) as times from "view" group by all'
FOLLOWS_LOSS = Outcome(
    "The view's rows equal the query's result again, without the records that are newer than the backup or the disk "
    "images.",
    lost=(Round.UNSAVED,),
)


class View(Reader):
    """Its table has a row for each message, which says how often the view has counted that message."""

    name = "view"
    title = "view with `--each day` and `--every`"
    promise = Promise.EXACTLY_ONCE
    keeps_order = False
    table = "view.out"
    outcomes: ClassVar = {
        Event.RESTORE: replace(FOLLOWS_LOSS, says="was restored from a backup"),
        Event.SITE_IMAGE: FOLLOWS_LOSS,
        Event.ALL_IMAGES: replace(FOLLOWS_LOSS, may_say="has lost its last transactions"),
        Event.NEW_TOPIC: Outcome(
            "The view computes each day that has records in the new topic from those records alone.",
            lost=(Round.BEFORE,),
            says="was deleted and created again",
        ),
        Event.AWAY_60_DAYS: Outcome(
            "The view keeps its rows, and reports that records have expired before it counted them.",
            lost=(Round.EARLY,),
            says="expired .* before the view had counted them",
        ),
        Event.HUNG_WORKER: Outcome(
            "The nodes raise `view_failing`, and pages are not current, until the worker goes on. The view then "
            "counts the waiting records.",
            finding="view_failing",
        ),
    }

    def rights(self):
        return {"read": [self.name, self.table], "write": self.table, "manage": self.table, "group": self.table}

    def set_up(self):
        self._timestamp = now_ms()  # the same for all messages, so that midnight changes no outcome
        self.variables["ZBROKER_STATE_DIR"] = str(self.folder / "state")

    def command(self):
        options = ["--each", "day", "--time-zone", "UTC", "--wait-for-cluster"]
        code = self.plant.code
        if code is None or any(code.glob("zbroker/**/views/pause.py")):
            options += ["--every", "1s"]
        return [*ZBROKER, "view", "run", self.table, SQL, *options]

    def start(self):
        code = self.plant.code
        if code is not None and not any(code.glob("zbroker/**/views/view.py")):
            self.variables["PYTHONPATH"] = str(PROGRAMS / "machine")  # today's worker, at that release's nodes
        super().start()

    def feed(self, messages):
        for message in messages:
            partition = message.number % self.plant.partitions
            self.plant.send(self.name, message.value, message.key, partition, timestamp=self._timestamp)

    def results(self):
        if self.table not in [topic.name for topic in self.plant.admin.topics()]:
            return []
        values = {record.key: record.value for record in self.stored(self.table)}
        rows = [json.loads(value) for value in values.values() if value is not None]
        return [row["n"] for row in rows for _ in range(row["times"])]

    def is_settled(self):
        return True  # a restart compares the rows, whatever the offsets are

    def let_days_pass(self, days):
        super().let_days_pass(days)
        self._timestamp += days * DAY
        # By an unchanged clock, the first day would still be the present one, whose rows are never final.
        self.variables["PLANT_CLOCK_BEHIND"] = str(-days * DAY // 1000)
