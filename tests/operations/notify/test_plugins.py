"""Apprise loads only the plugins that the URLs need, and still knows every service."""

from __future__ import annotations

import subprocess
import sys

import pytest
from apprise import NotificationManager
from support.patience import PATIENCE

from zbroker.operations.notify.plugins import PLUGINS

PROGRAM = """
import sys
from zbroker.operations.notify.destination import Destination
for url in sys.argv[1:]:
    Destination(url, 1)
    print("apprise.plugins.zulip" in sys.modules)
"""


@pytest.mark.slow
def test_each_scheme_has_the_module_that_apprise_takes():
    manager = NotificationManager()
    manager.load_modules()
    assert {scheme: manager[scheme].__module__.split(".")[2] for scheme in PLUGINS} == PLUGINS


@pytest.mark.processes
def test_the_other_plugins_are_loaded_only_for_a_rare_service():
    urls = ["jsons://office/hook", "MAILTOS://ada:pw@example.org", "apprise://office/token", "ntfy://office/plant"]
    said = subprocess.check_output([sys.executable, "-c", PROGRAM, *urls], text=True, timeout=PATIENCE)
    assert said.split() == ["False", "False", "True", "True"]
