"""The parts that are a `zbroker web`. A thread of the test plays the device or the page at its outer end."""

from __future__ import annotations

import http.client
import json
import queue
import threading
from typing import ClassVar

from gateways.web.callers import Caller, basic
from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import ZBROKER, Part, Reader, Writer

from zbroker.testing.nodes import free_ports

RETRY_S = 0.3
NO_ANSWER = (OSError, http.client.HTTPException, StopIteration)


class Web(Part):
    """The outer end keeps running while the process is stopped."""

    def set_up(self):
        self._port = free_ports(1)
        self._ended = threading.Event()
        self._thread = None
        self.plant.callback(self._end_thread)

    def command(self):
        return [*ZBROKER, "web", "--listen", f"127.0.0.1:{self._port}"]

    def start(self):
        super().start()
        if self._thread is None:
            self._thread = threading.Thread(target=self.visit, args=[Caller(self._port, basic(self.key))])
            self._thread.start()

    def visit(self, caller):
        """Does what the outer end does, until `_ended` is set."""
        raise NotImplementedError

    def _end_thread(self):
        self._ended.set()
        if self._thread is not None:
            self._thread.join()


class Device(Web, Writer):
    """It posts a message again until the answer is 200."""

    name = "web-in"
    title = "device that posts to `zbroker web`"
    promise = Promise.AT_LEAST_ONCE

    def set_up(self):
        super().set_up()
        self._messages = queue.Queue()

    def feed(self, messages):
        for message in messages:
            self._messages.put(message)

    def visit(self, caller):
        while not self._ended.is_set():
            try:
                message = self._messages.get(timeout=RETRY_S)
            except queue.Empty:
                continue
            while not self._is_stored(caller, message) and not self._ended.wait(RETRY_S):
                pass
            self._messages.task_done()

    def _is_stored(self, caller, message):
        try:
            return caller.ask("POST", f"/topics/{self.name}", message.value, key=message.key).status == 200
        except NO_ANSWER:
            return False

    def is_settled(self):
        return not self._messages.unfinished_tasks


GETS_NEWER_RECORDS = Outcome(
    "The page receives the event `gap`, and continues with the records that are newer than the last record it "
    "received.",
    says="gap: .*has lost records",
)


class Page(Web, Reader):
    """It reconnects with `Last-Event-ID` as `EventSource` does, and gives up after an error status."""

    name = "web-out"
    title = "page that follows `zbroker web`"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {
        Event.RESTORE: Outcome(
            "The page receives the event `gap`, and continues at the end of the restored records.",
            says="gap: .*restored from a backup",
        ),
        Event.SITE_IMAGE: GETS_NEWER_RECORDS,
        Event.ALL_IMAGES: GETS_NEWER_RECORDS,
        Event.NEW_TOPIC: Outcome(
            "The page receives the event `gap`, and then reads the new topic from the beginning.",
            says="gap: .*created again",
        ),
        Event.AWAY_60_DAYS: Outcome(
            "The page receives the event `gap` for the records that retention has deleted.",
            lost=(Round.EARLY,),
            says="gap: .*were deleted",
        ),
    }

    def rights(self):
        return {"read": self.name}

    def set_up(self):
        super().set_up()
        self._numbers = []
        self._notes = []

    @property
    def said(self):
        return "\n".join([super().said, *self._notes])

    def visit(self, caller):
        last_id = None
        while not self._ended.wait(RETRY_S):
            try:
                with caller.follow(self.name, last_id, from_="earliest") as stream:
                    last_id = stream.first.id
                    for event in stream.events:
                        last_id = event.id
                        self._take(event)
            except NO_ANSWER:
                continue
            except AssertionError as status:
                self._notes.append(f"the page has given up: {status}")
                return

    def _take(self, event):
        if event.name == "message":
            self._numbers.append(event.data["value"]["n"])
        elif event.name != "id":
            self._notes.append(f"{event.name}: {json.dumps(event.data)}")

    def results(self):
        return list(self._numbers)

    def is_settled(self):
        return True
