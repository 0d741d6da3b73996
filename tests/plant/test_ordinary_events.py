"""Ordinary events cause no warnings but those listed here. `system/test_quiet_logs.py` is the simulated form."""

from __future__ import annotations

import os
import re
import signal
import time

import pytest
from plant.outcomes import Event, Round
from plant.plant import PARTS
from plant.quiet import STARVED_NODE, WARNING, log_lines, noise, shared_console
from support.patience import PATIENCE

from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.slow, pytest.mark.timeout(900)]

FEED_INTERVAL_S = 4
NODES_LATER_S = 12
NEVER_CONNECTED = "no server answers|a server answers again|is waiting for the cluster|the cluster answers, and"
"""A program that starts before the nodes cannot tell that from a wrong address."""
NEW_CLIENT = "^notify: .*(no server answers|a server answers again)"
"""After an error, `zbroker notify` opens its table with a new client, which has never been connected."""
INTERRUPTED_WORK = "which fails \\d+ job|the lease of .* has run out|after its lease had ended|it timed out after"
"""A job may run twice, or a transaction was aborted."""
SILENT_VIEW = "the view view.out is not up to date"
"""Its worker is among the devices that are switched off, and its rows are then really stale."""
QUIET_S = 70
"""Long enough to see a line twice that comes every 30 s."""


def keep_feeding(plant, seconds, parts=None):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        plant.feed(Round.MEANWHILE, parts, count=4)
        time.sleep(max(0, min(FEED_INTERVAL_S, end - time.monotonic())))


def first_start(plant):
    plant.open()
    keep_feeding(plant, 10)


def rolling_restart(plant):
    for node in plant.nodes:
        plant.feed(Round.MEANWHILE)
        assert node.stop(PATIENCE) == 0
        plant.feed(Round.MEANWHILE)
        plant.start_nodes()


def reboot_of_a_node(plant):
    assert plant.nodes[0].stop(PATIENCE) == 0
    keep_feeding(plant, 60)
    plant.start_nodes()


def reboot_of_the_site(plant):
    plant.stop_parts()
    for node in plant.nodes:
        os.kill(node.pid, signal.SIGTERM)
    wait_for(lambda: not any(node.running for node in plant.nodes), PATIENCE, "the nodes to stop")
    plant.start_parts()
    for part in plant.parts:
        part.wait_until_listening()
    time.sleep(NODES_LATER_S)
    plant.wait_for_stops(Event.POWER_CUT)  # some programs do not wait for the cluster
    plant.start_nodes()
    plant.recover(Event.POWER_CUT)


def devices_switched_off(plant):
    plant.signal_parts(signal.SIGSTOP)  # unlike a kill, it closes no connection
    keep_feeding(plant, 40, plant.readers)
    plant.kill_parts()
    plant.start_parts()


def wifi_gap(plant):
    """It comes last: a link accepts connections for a node that is down, which no network does."""
    plant.stop_parts()
    links = plant.slow_down_links(10**9).values()
    plant.start_parts()
    plant.probe()
    for link in links:
        link.flowing.clear()
    keep_feeding(plant, 20)
    for link in links:
        link.flowing.set()


ACCEPTED_WARNINGS = {
    first_start: [],
    rolling_restart: [],
    reboot_of_a_node: [],
    reboot_of_the_site: [NEVER_CONNECTED],
    devices_switched_off: [INTERRUPTED_WORK, SILENT_VIEW],
    wifi_gap: [INTERRUPTED_WORK, NEW_CLIENT],
}
SHIFTS = {
    "first": ("producer", "group", "worker", "app", "notify", "outbox", "sql", "pull", "panel"),
    "second": ("watch", "loop", "kafka", "plain-group", "web-out", "push", "copy", "mqtt-in", "view"),
}
"""All parts at once would starve the nodes of a small machine."""


@pytest.fixture(params=SHIFTS)
def kinds(request):
    return [kind for kind in PARTS if kind.name in SHIFTS[request.param]]


def new_warnings(plant, read_lines):
    for process in (*plant.nodes, *plant.parts):
        lines = process.log.read_text(errors="replace").splitlines()
        yield from (f"{process.name}: {line}" for line in lines[read_lines.get(process, 0) :] if WARNING.match(line))
        read_lines[process] = len(lines)


@pytest.mark.long
def test_ordinary_events_cause_only_the_listed_warnings(plant):
    read_lines = {}
    needless = []
    for event, patterns in ACCEPTED_WARNINGS.items():
        event(plant)
        plant.probe()
        warnings = list(new_warnings(plant, read_lines))
        print(f"{event.__name__}: {len(warnings)} warnings at load {os.getloadavg()[0]:.0f}", *warnings, sep="\n  ")
        accepted = re.compile("|".join([STARVED_NODE, *patterns]))
        needless += [f"{event.__name__}: {line}" for line in warnings if not accepted.search(line)]
    assert needless == []


@pytest.mark.long
def test_a_plant_at_work_neither_warns_nor_repeats_a_line(plant):
    plant.open()
    at_start = log_lines(plant)
    with shared_console(plant) as visitor:
        keep_feeding(plant, QUIET_S)
        assert [part for part in visitor.flow()["parts"] if part.get("mark", "gone") != "gone"] == []
    assert noise(log_lines(plant), at_start) == []
