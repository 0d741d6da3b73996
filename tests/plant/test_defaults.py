"""Three nodes with default settings lose nothing in a year, although a reader, a device and a view are away.

The cluster's run time jumps by a month at a time, and a topic with a retention shows that the nodes have acted on it.
"""

import contextlib
import json
import os
import threading
from collections import Counter

import paho.mqtt.client as paho
import pytest
from plant.part import PROGRAMS
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.keyless(reason="the device has no password")]

zbroker = CommandLine()
MONTHS, DAYS = 12, 31
AWAY = {"reader": 3, "device": 6, "view": 9}
"""The month in which each part does not run."""
VIEW = "select _key as meter, sum(kwh) as kwh from readings group by all"


class Device:
    """A meter with a persistent session, which sends readings and gets commands."""

    def __init__(self, cluster):
        self.commands = []
        self._address = cluster.nodes["node1"].mqtt.split(":")

    @contextlib.contextmanager
    def connected(self):
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, "meter", clean_session=False)
        subscribed = threading.Event()
        client.on_connect = lambda *_: client.subscribe("commands/#", qos=1)
        client.on_subscribe = lambda *_: subscribed.set()
        client.on_message = lambda _client, _data, message: self.commands.append(int(message.payload))
        host, port = self._address
        client.connect_async(host, int(port))
        client.loop_start()
        try:
            assert subscribed.wait(PATIENCE)
            yield client
        finally:
            client.disconnect()
            client.loop_stop()


def read(servers, topic, group=None):
    options = {"group": group} if group else {"start": "earliest"}
    with Consumer(servers, topic, until_end=True, deserializer="json", **options) as consumer:
        return [(record.key.decode(), record.value) for record in consumer]


def test_nothing_is_lost_in_a_year(tmp_path, monkeypatch):
    calendar = tmp_path / "days"
    calendar.write_text("0")
    monkeypatch.setenv("PLANT_DAYS", str(calendar))
    monkeypatch.setenv("PYTHONPATH", str(PROGRAMS / "machine"), prepend=os.pathsep)
    routes = {"meters/#": "readings", "commands/#": "commands"}
    with ClusterProcesses(tmp_path, session_timeout="5s", mqtt={}, mqtt_routes=routes) as cluster:
        admin, servers = cluster.admin, cluster.servers
        admin.create_topics(["readings", "commands"])
        zbroker("mqtt init --servers", servers)
        admin.create_topic("stock", cleanup="compact")
        admin.create_topic("week", retention="7d")
        device, sent, seen, stock, copy_of_stock = Device(cluster), [], [], {}, {}
        with Producer(servers, serializer="json") as producer:
            for month in range(MONTHS + 1):
                stock[f"lot-{month}"] = month
                producer.send("stock", month, key=f"lot-{month}")
                if stock.pop(f"lot-{month - 2}", None) is not None:
                    producer.send("stock", None, key=f"lot-{month - 2}")
                if month:  # the device has subscribed
                    producer.send("commands", month, key="commands/meter")
                producer.send("readings", {"kwh": 100}, key="logger").result()
                sent.append(("logger", {"kwh": 100}))
                producer.flush()
                if month != AWAY["device"]:
                    with device.connected() as client:
                        client.publish("meters/1", json.dumps({"kwh": month}), qos=1).wait_for_publish(PATIENCE)
                        sent.append(("meters/1", {"kwh": month}))
                        wait_for(lambda last=month: not last or last in device.commands, PATIENCE, "the command")
                if month != AWAY["reader"]:
                    seen += read(servers, "readings", "billing")
                    copy_of_stock.update(read(servers, "stock", "shop"))
                if month != AWAY["view"]:
                    zbroker("view run energy", VIEW, "--until-end", "--servers", servers)
                end = producer.send("week", month).result().offset + 1
                (tmp_path / "next").write_text(str((month + 1) * DAYS))
                (tmp_path / "next").replace(calendar)
                wait_for(lambda end=end: admin.offsets("week", "earliest")[0] == end, PATIENCE, "a month has passed")

        assert seen == read(servers, "readings") == sent
        assert sorted(set(device.commands)) == list(range(1, MONTHS + 1))
        assert {key: value for key, value in copy_of_stock.items() if value is not None} == stock
        totals = Counter()
        for meter, reading in sent:
            totals[meter] += reading["kwh"]
        assert {meter: row["kwh"] for meter, row in read(servers, "energy")} == totals
