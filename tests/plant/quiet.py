"""What counts as noise in the logs of a plant in which nothing is wrong."""

from __future__ import annotations

import contextlib
import re
from collections import Counter

from operations.console.visitors import Visitor

from zbroker.testing.console import ConsoleProcess

WARNING = re.compile(r"(zbroker: |[\d-]+ [\d:.]+ )?(warning|error|critical)\b|Traceback", re.IGNORECASE)
STARVED_NODE = r"fenced \(silent\)|is down: it does not answer"
"""No event silences a node. A machine that is too busy for the test does, and these warnings are then true."""
BEFORE_MQTT_INIT = re.compile(r"the MQTT server refuses clients: the topic \S+ does not exist")
"""A new cluster's MQTT server may start before the plant has created its topics, and this warning is then true."""
SENT_ALARM = re.compile(r"zbroker: sent to URL 1 \(json\): .* records? in notify$")
"""The plant feeds `zbroker notify` like any other reader, and it logs each message that it sends."""


def log_lines(plant):
    """Returns the whole lines in the log of each node and part, by its name."""
    logs = {process.name: process.log for process in (*plant.nodes, *plant.parts)} | {"centre": plant.centre.log}
    return {name: log.read_text(errors="replace").split("\n")[:-1] for name, log in logs.items()}


def noise(lines, at_start):
    """Returns the warnings, and the lines that repeat after those of the start. Times and counts may differ."""
    found = []
    for name, own in lines.items():
        true = set(filter(BEFORE_MQTT_INIT.search, at_start[name]))
        warnings = [line for line in own if WARNING.match(line) and line not in true]
        found += [f"{name}: {line}" for line in warnings if not re.search(STARVED_NODE, line)]
        later = [line for line in own[len(at_start[name]) :] if not SENT_ALARM.match(line)]
        shapes = Counter(re.sub(r"\b\d[\d,.]*\b", "N", line) for line in later)
        found += [f"{name}, {count} times: {shape}" for shape, count in shapes.items() if count > 1]
    return found


@contextlib.contextmanager
def shared_console(plant):
    """Starts a console for a team, and yields an administrator who has signed in."""
    with ConsoleProcess(plant.folder, plant.servers, "--behind-proxy", "--host", "console.example.org") as console:
        visitor = Visitor(console)
        visitor.headers |= {"Host": "console.example.org", "Origin": "https://console.example.org"}
        yield visitor.sign_in(plant.key)
