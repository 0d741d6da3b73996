"""examples/plant on a laptop, as its first lines say."""

import contextlib
import signal
import subprocess
import sys
import urllib.request

import pytest
from services.plant_files import copy_example
from support.bridges import row_count
from support.inboxes import Webhook
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.testing.nodes import free_ports, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.tools, pytest.mark.keyless("`zbroker dev` makes its own key")]


@contextlib.contextmanager
def running_dev(log, *options):
    with log.open("wb") as errors:
        process = subprocess.Popen([sys.executable, "-m", "zbroker", "dev", *map(str, options)], stderr=errors)
    try:
        yield
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 0
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_dev_runs_the_whole_factory(tmp_path, nodes):
    port = free_ports(10 * nodes)
    log = tmp_path / "log"
    web_port = free_ports(1)
    mqtt_port = free_ports(nodes)
    with Webhook() as webhook:
        file = copy_example(tmp_path / "plant", mqtt_port, web_port=web_port, webhook=webhook.url)
        with (
            running_dev(log, "--mqtt", mqtt_port, "--services", file, "--port", port, "--nodes", nodes),
            Admin(f"127.0.0.1:{port}", PATIENCE) as admin,
        ):
            wait_for(lambda: "[tickets] ticket: plant/oven-3 is too hot" in log.read_text(), PATIENCE, "a ticket")
            wait_for(lambda: row_count(f"sqlite:///{file.parent}/plant.db", "readings"), PATIENCE, "rows")
            wait_for(lambda: "[web] zbroker: serving" in log.read_text(), PATIENCE, "the web server")
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://127.0.0.1:{web_port}/topics/readings/records?last=3", timeout=PATIENCE) as answer:
                assert b"celsius" in answer.read()
            admin.restart_service("nightly")
            wait_for(lambda: admin.describe_service("nightly")[0].last_success, PATIENCE, "the backup")
            copies = admin.services()
            assert {copy.state for copy in copies} <= {"running", "standby", "scheduled"}, log.read_text()
            moved = [name for copy in copies for name, ago in copy.bridges.items() if ago is not None]
            assert moved == ["archive"]
    assert "Traceback" not in log.read_text()
