"""The parts that are clients of the nodes' plain ports."""

from __future__ import annotations

import json
from typing import ClassVar

import psutil
from plant.clients import Group, Producer
from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import PROGRAMS, Part, Reader


class PlainClient(Part):
    program: ClassVar[str]

    def _port_processes(self):
        children = [child for node in self.plant.nodes for child in psutil.Process(node.pid).children()]
        return [child for child in children if "plain" in child.cmdline()]

    def recreate_topic(self):
        """Freezes the ports meanwhile, or chance would decide whether a waiting fetch sees the topic missing."""
        ports = self._port_processes()
        for port in ports:
            port.suspend()
        try:
            super().recreate_topic()
        finally:
            for port in ports:
                port.resume()

    def command(self):
        return [PROGRAMS / "plain_client.py", self.program, self.name, *(node.plain for node in self.plant.nodes)]


class PlainWriter(PlainClient, Producer):
    name = "plain-in"
    title = "plain port: writer with a ticket"
    program = "produce"
    outcomes: ClassVar = {
        Event.RESTORE: Outcome(
            "The writer gets a `warning`, and continues. Records that are newer than the backup are lost.",
            lost=(Round.UNSAVED,),
            says="plain warning topic_changed",
        ),
        Event.ALL_IMAGES: Outcome(
            "The writer gets a `warning`, and continues. Records that are newer than the disk images are lost.",
            lost=(Round.UNSAVED,),
            says="plain warning diverged",
        ),
        Event.NEW_TOPIC: Outcome(
            "The writer gets a `warning`, and writes to the new topic.",
            lost=(Round.BEFORE,),
            says="plain warning topic_changed",
        ),
    }


CONTINUES_WITH_NEW_RECORDS = Outcome(
    "The reader gets a `warning`, and continues with the first new record.",
    says="plain warning (topic_changed|diverged)",
)


class PlainMember(PlainClient, Group):
    name = "plain-group"
    title = "plain port: reader in a group"
    program = "consume_in_group"
    outcomes: ClassVar = {
        Event.RESTORE: CONTINUES_WITH_NEW_RECORDS,
        Event.NEW_TOPIC: CONTINUES_WITH_NEW_RECORDS,
    }


class PlainFollower(PlainClient, Reader):
    name = "plain-out"
    title = "plain port: reader that stores its cursor"
    program = "follow"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {
        Event.RESTORE: CONTINUES_WITH_NEW_RECORDS,
        Event.SITE_IMAGE: CONTINUES_WITH_NEW_RECORDS,
        Event.ALL_IMAGES: CONTINUES_WITH_NEW_RECORDS,
        Event.NEW_TOPIC: CONTINUES_WITH_NEW_RECORDS,
        Event.AWAY_60_DAYS: Outcome(
            "The reader gets a `warning` for the records that retention has deleted.",
            lost=(Round.EARLY,),
            says="plain warning deleted",
        ),
    }

    def rights(self):
        return {"read": self.name}

    def let_days_pass(self, days):
        """Has the nodes restart their ports, which keep fetched records for some real seconds."""
        super().let_days_pass(days)
        for port in self._port_processes():
            port.kill()

    def results(self):
        return [number for line in self.printed() for number in json.loads(line)[1:]]

    def is_settled(self):
        return True
