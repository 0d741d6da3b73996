"""The events of tests/plant, with the factory's parts as `one_of` services. Nobody but the nodes starts them."""

import contextlib
import dataclasses
import json
import re
import signal
import sys

import psutil
import pytest
from plant import bridges, clients, test_events
from plant.outcomes import Event
from plant.part import REPORTS_LOST_WRITES
from plant.plant import Plant
from plant.test_events import *  # noqa: F403  (the tests and their fixtures)
from services.plant_files import reload
from support.patience import PATIENCE

from zbroker.testing.nodes import wait_for

pytestmark = [*test_events.pytestmark, pytest.mark.soak]

# Services end with their nodes, so they cannot run through this event.
del test_all_nodes_come_back_from_images_under_running_parts  # noqa: F821

SHELL = 'exec "$@" >>output 2>>log'
"""A part's results and warnings are read from its files."""
MAY_REPORT_ERRORS = "^"
"""As `Outcome.says`. Whether a service starts before the restore is a matter of timing."""


class AsService:
    """Starts and stops a part by editing the cluster's file."""

    is_listed = False

    @classmethod
    def outcome(cls, event):
        """In the empty cluster before a restore, a service keeps ending until its user is back.

        It has ended with its node, so it cannot know which records were acknowledged before.
        """
        outcome = super().outcome(event)
        if event is Event.RESTORE and (not outcome.says or outcome.says == REPORTS_LOST_WRITES.says):
            return dataclasses.replace(outcome, says=MAY_REPORT_ERRORS)
        return outcome

    def start(self):
        self.log.touch()
        self.is_listed = True

    def entry(self):
        return {
            "command": ["sh", "-c", SHELL, "sh", sys.executable, *map(str, self.command())],
            "folder": str(self.folder),
            "key": str(self.key),
            "env": {name: value for name, value in self.variables.items() if name != "ZBROKER_KEY"},
        }

    def copies(self):
        found = []
        for node in self.plant.nodes:
            for process in psutil.Process(node.pid).children(recursive=True) if node.running else ():
                with contextlib.suppress(psutil.Error):
                    if process.environ().get("ZBROKER_SERVICE") == self.name:
                        found.append(process)
        return found

    @property
    def is_running(self):
        return self.is_listed

    def send_signal(self, number):
        if number == signal.SIGTERM:
            self.is_listed = False
        else:
            for process in self.copies():
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def wait(self):
        self.plant.update_files()
        wait_for(lambda: not self.copies(), PATIENCE, f"{self.name} to end")
        return 0


class MqttService(AsService, bridges.MqttSource):
    pass


class SqlService(AsService, bridges.SqlSink):
    pass


class AppService(AsService, clients.StreamApp):
    pass


class WorkerService(AsService, clients.Worker):
    pass


class SupervisedPlant(Plant):
    def update_files(self):
        services = {part.name: part.entry() for part in self.parts if part.is_listed}
        for node in self.nodes:
            config = json.loads(node.config.read_text())
            if config["cluster"].get("services", {}) != services:
                config["cluster"]["services"] = services
                node.config.write_text(json.dumps(config))
                if node.running:
                    reload(node)

    def start_parts(self):
        super().start_parts()
        self.update_files()

    def wait_for_stops(self, event):
        """A part that would stop keeps ending instead, which the cluster has to report."""
        stopping = [part for part in self.parts if part.outcome(event).remedy]

        def is_reported(part):
            findings = self.admin.cluster().findings
            return any(one.code == "service_failing" and one.subject.startswith(f"{part.name}@") for one in findings)

        self.wait_for_each(is_reported, "the finding", stopping)
        return stopping

    def recover(self, event):
        for part in self.wait_for_stops(event):
            outcome = part.outcome(event)
            assert re.search(outcome.says, part.said), self.logs([part])
            outcome.remedy(part)
        self.update_files()
        self.probe()


@pytest.fixture
def plant(tmp_path, database, nodes, kinds):
    services = [kind for kind in (MqttService, SqlService, AppService, WorkerService) if issubclass(kind, tuple(kinds))]
    with SupervisedPlant(tmp_path, database, nodes, services) as plant:
        yield plant
