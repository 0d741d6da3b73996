"""What all parts of the plant have in common.

A part is a process with a user and a topic of its own, which carries numbered messages from its input to its results.
A `Writer` brings them from outside into its topic, and a `Reader` takes them from there. To add a part, derive a class
from one of the two, in a module that `plant.py` imports, and run `table.py`.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import ClassVar, NamedTuple

from plant.outcomes import GOES_ON, Event, Outcome, Promise, Round
from support.bridges import stored
from support.patience import PATIENCE

from zbroker.testing.nodes import wait_for

PROGRAMS = Path(__file__).parent / "programs"
ZBROKER = ("-m", "zbroker")
KEYS = 4
RETENTION_DAYS = 30
"""Of the topic of a reader."""
PARTS: list[type[Part]] = []
"""Every class that has a `name`."""


class Message(NamedTuple):
    """Messages with the same key stay in order."""

    number: int
    padding: str = ""

    @property
    def key(self):
        return b"%d" % (self.number % KEYS)

    @property
    def value(self):
        return json.dumps({"n": self.number, "padding": self.padding}).encode()


def number_in(value):
    return json.loads(value)["n"]


class Part:
    """One process of the plant, with whatever stands at its outer end."""

    name: ClassVar[str]
    """Of its user and its topic, and of its group, queue or app."""
    title: ClassVar[str]
    """Its row in the docs."""
    promise: ClassVar[Promise]
    outcomes: ClassVar[dict[Event, Outcome]] = {}
    """For each event after which it does not simply go on. A class adds to those of its bases."""
    keeps_order = True
    may_repeat = False
    """Whether any reconnection may repeat messages, also where no event is the cause."""

    def __init_subclass__(cls):
        if "name" in vars(cls):
            PARTS.append(cls)

    @classmethod
    def outcome(cls, event):
        own = (vars(base).get("outcomes", {}) for base in cls.__mro__)
        return next((outcomes[event] for outcomes in own if event in outcomes), GOES_ON)

    def __init__(self, plant):
        self.plant = plant
        self.folder = plant.folder / self.name
        self.folder.mkdir()
        self.key = self.folder / "user.key"
        self.log = self.folder / "log"
        self.output = self.folder / "output"
        self.output.touch()
        self.variables = {"ZBROKER_KEY": str(self.key)}
        self.process = None

    # What a class defines ---

    def rights(self):
        """Returns the least rights that the docs ask for, as arguments of `Admin.add_user`."""
        raise NotImplementedError

    def create_topic(self):
        raise NotImplementedError

    def set_up(self):
        """Prepares what the part needs besides its topic and its user."""

    def command(self):
        """Returns the arguments of its Python."""
        raise NotImplementedError

    def feed(self, messages):
        """Gives it messages, without waiting for them to arrive."""
        raise NotImplementedError

    def results(self):
        """Returns the numbers of the messages that have arrived, in the order of their arrival."""
        raise NotImplementedError

    def is_settled(self):
        """Returns whether it has committed all that has arrived, so that a restart would repeat nothing."""
        return True

    def wait_until_listening(self):
        """Returns once it takes messages that nobody else would keep for it. No node is up."""

    def let_days_pass(self, days):
        """Does what the other end would do in so many days without the part."""

    # Its process ---

    def start(self):
        variables = os.environ | self.plant.variables | self.variables
        with self.output.open("ab") as output, self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-u", *map(str, self.command())],
                cwd=self.folder,
                env=variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=log,
                bufsize=0,
            )

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def send_signal(self, number):
        self.process.send_signal(number)

    def wait(self):
        """Returns the exit status."""
        status = self.process.wait(PATIENCE)
        self.process.stdin.close()
        return status

    def kill(self):
        if self.process is not None:
            self.send_signal(signal.SIGKILL)
            self.wait()

    @property
    def said(self):
        return self.log.read_text(errors="replace")

    def printed(self):
        """Returns the whole lines of its standard output."""
        return self.output.read_text().split("\n")[:-1]

    def stored(self, topic):
        return stored(self.plant.servers, topic, key=self.plant.key)

    # Remedies ---

    def restart_only(self):
        """Does nothing, as the remedy of a part that only has to be started again."""

    def recreate_topic(self):
        self.plant.admin.delete_topic(self.name)
        self.create_topic()

    def advice(self):
        """Returns the arguments of the last command that the part has advised."""
        return shlex.split(re.findall("`zbroker ([^`]+)`", self.said)[-1])

    def follow_advice(self):
        self.plant.zbroker(*self.advice())


LOSES_UNSAVED = Outcome(
    "The part continues, but records that are newer than the backup or the disk image are lost.",
    lost=(Round.UNSAVED,),
)
REPORTS_LOST_WRITES = Outcome(
    "The part reports that records which are newer than the backup or the disk images are lost, and continues.",
    lost=(Round.UNSAVED,),
    says="has lost acknowledged records",
)


class Writer(Part):
    """A part whose results are in its topic."""

    outcomes: ClassVar = {
        Event.RESTORE: REPORTS_LOST_WRITES,
        Event.SITE_IMAGE: LOSES_UNSAVED,
        Event.ALL_IMAGES: REPORTS_LOST_WRITES,
        Event.NEW_TOPIC: Outcome(
            "The old topic's records are deleted with that topic. The part writes to the new topic.",
            lost=(Round.BEFORE,),
        ),
    }

    def rights(self):
        return {"write": self.name}

    def create_topic(self):
        self.plant.admin.create_topic(self.name, 2, retention="forever")

    def results(self):
        # A key moves to a higher partition when partitions are added, and a writer learns of them a moment later.
        records = sorted(self.stored(self.name), key=lambda record: record.partition)
        return [number_in(record.value) for record in records]


class Reader(Part):
    """A part that is fed through its topic, and as a rule reads it in a group."""

    outcomes: ClassVar = {
        Event.AWAY_60_DAYS: Outcome(
            "The topic's `retention` has deleted the oldest records. The part continues with the remaining records.",
            lost=(Round.EARLY,),
            says="no longer in the log|were deleted|out of range",
        ),
    }

    def rights(self):
        return {"read": self.name, "group": self.name}

    def create_topic(self):
        self.plant.admin.create_topic(self.name, 2, retention=f"{RETENTION_DAYS}d")

    def feed(self, messages):
        partitions = self.plant.partitions
        for message in messages:
            self.plant.send(self.name, message.value, message.key, message.number % partitions)

    def is_settled(self):
        admin = self.plant.admin
        committed = {one.partition: one.offset for one in admin.describe_group(self.name).offsets}
        return committed == admin.offsets(self.name)

    def let_days_pass(self, days):
        def is_empty():
            partitions = self.plant.admin.describe_topic(self.name).partitions
            return all(one.start_offset == one.end_offset for one in partitions)

        if days > RETENTION_DAYS:
            wait_for(is_empty, PATIENCE, f"retention to empty {self.name}")


class Relay(Reader):
    """A reader whose results are in a second topic."""

    outcomes: ClassVar = {
        Event.RESTORE: LOSES_UNSAVED,
        Event.SITE_IMAGE: LOSES_UNSAVED,
        Event.ALL_IMAGES: Outcome(
            "The part stops, because its last writes are lost. When you start it again, it continues from the state in "
            "the disk images.",
            lost=(Round.UNSAVED,),
            says="has lost (commits|its last transactions)|OUT_OF_ORDER_SEQUENCE_NUMBER",
            remedy=Part.restart_only,
        ),
    }

    def rights(self):
        return super().rights() | {"write": f"{self.name}.out"}

    def set_up(self):
        self.plant.admin.create_topic(f"{self.name}.out", 2, retention="forever")

    def results(self):
        return [number_in(record.value) for record in self.stored(f"{self.name}.out")]
