"""The part that answers a dashboard: `zbroker sql`. Its results are what a query sees at that moment."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from typing import ClassVar

import psycopg
from gateways.sql.ports import connect
from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import PROGRAMS, ZBROKER, Reader

from zbroker.testing.nodes import free_ports

FOLLOWS_LOSS = Outcome(
    "Queries no longer see the records that are newer than the backup or the disk images.", lost=(Round.UNSAVED,)
)


class Panel(Reader):
    name = "panel"
    title = "dashboard that queries `zbroker sql`"
    promise = Promise.EXACTLY_ONCE
    keeps_order = False
    outcomes: ClassVar = {
        Event.RESTORE: FOLLOWS_LOSS,
        Event.SITE_IMAGE: FOLLOWS_LOSS,
        Event.ALL_IMAGES: FOLLOWS_LOSS,
        Event.NEW_TOPIC: Outcome("Queries see only the new topic's records.", lost=(Round.BEFORE,)),
        Event.AWAY_60_DAYS: Outcome(
            "Queries no longer see the records that retention has deleted.", lost=(Round.BEFORE, Round.EARLY)
        ),
    }

    def rights(self):
        return {"read": self.name}

    def set_up(self):
        self._server = SimpleNamespace(port=free_ports(1))
        self._numbers = []
        self.variables["ZBROKER_STATE_DIR"] = str(self.folder / "state")

    def command(self):
        return [*ZBROKER, "sql", "--listen", f"127.0.0.1:{self._server.port}"]

    def start(self):
        code = self.plant.code
        if code is not None and not (code / "zbroker/gateways/sql").is_dir():
            self.variables["PYTHONPATH"] = str(PROGRAMS / "machine")  # today's port, at that release's nodes
        super().start()

    def results(self):
        # A dashboard shows its last answer while queries fail.
        with contextlib.suppress(psycopg.Error), connect(self._server, self.key) as db:
            self._numbers = [number for (number,) in db.execute("select n from panel")]
        return self._numbers

    def is_settled(self):
        return True
