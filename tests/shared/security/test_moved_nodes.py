"""A device's key file lists only nodes that are gone."""

import re
import shlex

import pytest
from msgspec.structs import replace
from support.command_line import CommandLine

from zbroker import Admin, Consumer, DeliveryTimeout, Producer, ServersUnreachable
from zbroker.shared.security.keys import read_key
from zbroker.testing.nodes import free_ports, wait_for

cli = CommandLine()
ADVICE = r"no node that .*\.key lists can be reached: .*`zbroker key refresh "


@pytest.fixture
def outdated(lab, monkeypatch):
    """A user's key file with an address at which nobody listens."""
    monkeypatch.delenv("ZBROKER_SERVERS", raising=False)
    file = lab.user()
    replace(read_key(file), servers=f"127.0.0.1:{free_ports()}").write(replace=True)
    return file


def test_a_command_names_the_key_file_and_a_repair_that_works(lab, outdated):
    said = cli("topic list --timeout 0.5 --key", str(outdated), status=1)
    assert re.search(ADVICE, said)
    (command,) = re.findall("`zbroker (.*?)`", said)
    assert shlex.split(command)[:2] == ["key", "refresh"]
    cli(command.replace("HOST:PORT", lab.servers))
    cli("topic list --key", str(outdated))


def test_a_producer_names_the_key_file(outdated):
    with Producer(key=outdated, delivery_timeout=0.5) as producer, pytest.raises(DeliveryTimeout, match=ADVICE):
        producer.send("t", b"").result()


def test_a_client_that_keeps_trying_names_the_key_file(outdated, caplog):
    with Consumer(None, "t", key=outdated, request_timeout=0.3) as consumer:
        wait_for(lambda: not consumer.poll(0.1) and re.search(ADVICE, caplog.text))


def test_the_key_file_is_not_blamed_for_other_servers(lab, outdated):
    with Admin(read_key(outdated).servers, 0.3, key=lab.user()) as admin, pytest.raises(ServersUnreachable) as raised:
        admin.topics()
    assert "key refresh" not in str(raised.value)
