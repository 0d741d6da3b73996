"""A shared console behind the manual's nginx, and the end of a visit."""

import contextlib
import subprocess
import sys

import pytest
from support.nginx import nginx_block, nginx_with
from support.patience import PATIENCE
from support.tools import need

from zbroker import Producer
from zbroker.operations.console.access import IDLE_S
from zbroker.testing.nodes import free_ports, wait_for

pytestmark = pytest.mark.slow

CONSOLE = """
import pathlib, runpy, sys, time
from zbroker.operations.console import server
skipped = pathlib.Path(sys.argv.pop(1))
server.monotonic = lambda: time.monotonic() + skipped.stat().st_size
runpy.run_module("zbroker", run_name="__main__")
"""
"""Looks for idle visits by a clock that is ahead by as many seconds as a file has bytes."""


@contextlib.contextmanager
def proxied_console(folder, servers, skipped):
    port, log = free_ports(1), folder / "console.log"
    command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=a"
    subprocess.run([need("openssl"), *command.split()], cwd=folder, check=True, capture_output=True)
    options = ["--behind-proxy", "--listen", f"127.0.0.1:{port}", "--servers", servers]
    https_port = free_ports(1)
    lines = f"listen 127.0.0.1:{https_port} ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;"
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("wb"))
        command = [sys.executable, "-c", CONSOLE, skipped, "console", *options]
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=output, stderr=output)).kill)
        stack.enter_context(nginx_with(folder, lines + nginx_block("console").replace(":5540", f":{port}")))
        wait_for(lambda: "https://" in log.read_text(), PATIENCE, "the console's link")
        yield f"https://127.0.0.1:{https_port}"
    assert "Traceback" not in log.read_text()


def test_behind_nginx_a_visitor_watches_and_writes_until_the_visit_expires(person, lab, tmp_path):
    page, topic, skipped = person.page, lab.topic("ovens"), tmp_path / "skipped"
    key = lab.user(read=topic, write=topic)
    skipped.touch()
    with proxied_console(tmp_path, lab.servers, skipped) as url, Producer(lab.servers, key=key) as producer:
        page.goto(f"{url}/topic?name={topic}")
        page.get_by_label("Your key file").set_input_files(key)
        person.press("Sign in")
        person.sees("There are no records here")
        skipped.write_bytes(bytes(IDLE_S - 3600))
        producer.send(topic, "not buffered")
        person.sees("not buffered", "[role=rowgroup]")
        person.press("Produce")
        person.type("Value", "from the page")
        person.press("Send")
        person.sees("from the page", "[role=rowgroup]")

        skipped.write_bytes(bytes(IDLE_S + 3600))
        person.sees("Sign in to zbroker")
        assert "not buffered" not in page.content()
        skipped.write_bytes(b"")
        page.reload()
        page.get_by_label("Your key file").set_input_files(key)
        person.press("Sign in")
        person.sees("not buffered", "[role=rowgroup]")
        page.goto("about:blank")
