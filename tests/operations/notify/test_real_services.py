"""A burst of alarms reaches a real ntfy server, with its default limits, and a real SMTP server."""

import json
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import requests
from support.inboxes import MailServer
from support.patience import PATIENCE
from support.tools import need

from zbroker import Admin, Producer
from zbroker.testing.nodes import free_ports, running_node, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.long]


def spawn(stack, *words):
    process = stack.enter_context(subprocess.Popen(words))
    stack.callback(process.kill)


def is_up(address):
    with suppress(requests.ConnectionError):
        return requests.get(f"http://{address}/v1/health", timeout=PATIENCE).ok
    return False


def test_500_alarms_in_cyrillic_and_a_later_alarm_arrive(tmp_path):
    address = f"127.0.0.1:{free_ports(1)}"
    config = tmp_path / "ntfy.yml"
    config.write_text(f"listen-http: {address}\n")
    alarms = [(f"печь-{number}", "температура выше предела уже пять минут") for number in range(500)]
    with ExitStack() as stack:
        spawn(stack, need("ntfy"), "serve", "--config", config)
        mail = stack.enter_context(MailServer())
        node = stack.enter_context(running_node(tmp_path / "node"))
        admin = stack.enter_context(Admin(node.servers, PATIENCE))
        producer = stack.enter_context(Producer(node.servers))
        admin.create_topic("alarms", 1)
        admin.reset_group("people", "latest", topics=["alarms"])
        wait_for(lambda: is_up(address), PATIENCE, "ntfy")
        # Without the mode, Apprise may take a host for a topic of the public server.
        urls = [f"ntfy://{address}/plant?mode=private", mail.url]
        options = ["--topic", "alarms", "--group", "people", "--servers", node.servers]
        spawn(stack, sys.executable, "-m", "zbroker", "notify", *urls, *options)
        for key, value in alarms:
            producer.send("alarms", value, key)
        wait_for(lambda: mail.mails, PATIENCE, "the burst")
        producer.send("alarms", "пожар", "цех")
        wait_for(lambda: admin.describe_group("people").offsets[0].offset == 501, 2 * PATIENCE, "the commit")
        events = requests.get(f"http://{address}/plant/json?poll=1", timeout=PATIENCE).content.splitlines()
    expected = sorted(f"alarms {key}: {value}" for key, value in [*alarms, ("цех", "пожар")])
    assert sorted(line for event in events for line in json.loads(event)["message"].splitlines()) == expected
    assert sorted(line for message in mail.messages for line in message.body.splitlines()) == expected
