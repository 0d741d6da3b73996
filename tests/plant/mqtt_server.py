"""The parts that are devices of the nodes' MQTT servers."""

from __future__ import annotations

import re
from typing import ClassVar

from plant.clients import Producer
from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import LOSES_UNSAVED, PROGRAMS, Part, Reader

from zbroker.shared.mqtt.routes import OWN_TOPICS

NEW_TOPIC = "the MQTT server starts again: .*topic"
STARTS_AGAIN = "The MQTT server logs that it starts again with the new topic. All devices connect again."


class MqttDevice(Part):
    """The MQTT topics that begin with its name are routed to its topic."""

    role: ClassVar[str]
    may_repeat = True
    outcomes: ClassVar = {
        Event.MORE_PARTITIONS: Outcome(
            "The MQTT server logs that it starts again for the new partitions. All devices connect again.",
            says="the MQTT server starts again: the topic device-.* has other partitions",
            is_warning=False,
        ),
    }

    def rights(self):
        return {self.role: f"{self.name}/#"}

    def set_up(self):
        super().set_up()
        for topic, settings in OWN_TOPICS.items():
            self.plant.admin.create_topics([topic], exist_ok=True, **settings)

    def start(self):
        if "PASSWORD" not in self.variables:
            self.variables["PASSWORD"] = self.plant.admin.set_password(self.name)
        super().start()

    def command(self):
        return [PROGRAMS / "mqtt_device.py", self.role, self.name, *(node.mqtt for node in self.plant.nodes)]

    @property
    def said(self):
        """MQTT cannot warn a device, so what the nodes' logs say about it counts too."""
        lines = [line for node in self.plant.nodes for line in node.log.read_text().splitlines(keepends=True)]
        return super().said + "".join(filter(re.compile(f"{NEW_TOPIC}|'{self.name}'.* waiting messages").search, lines))


class MqttPublisher(MqttDevice, Producer):
    name = "device-in"
    title = "MQTT server: device that publishes"
    role = "publish"
    outcomes: ClassVar = {
        Event.RESTORE: LOSES_UNSAVED,
        Event.ALL_IMAGES: LOSES_UNSAVED,
        Event.NEW_TOPIC: Outcome(STARTS_AGAIN, lost=(Round.BEFORE,), says=NEW_TOPIC, is_warning=False),
    }


class MqttSubscriber(MqttDevice, Reader):
    name = "device-out"
    title = "MQTT server: device that subscribes"
    role = "subscribe"
    promise = Promise.AT_LEAST_ONCE
    outcomes: ClassVar = {
        Event.NEW_TOPIC: Outcome(STARTS_AGAIN, says=NEW_TOPIC, is_warning=False),
        Event.AWAY_60_DAYS: Outcome(
            "Retention has deleted the oldest waiting messages. The node's log names the device.",
            lost=(Round.EARLY,),
            says=r"has lost \d+ waiting messages",
        ),
    }

    def feed(self, messages):
        for message in messages:
            key = b"%b/%b" % (self.name.encode(), message.key)
            self.plant.send(self.name, message.value, key, message.number % self.plant.partitions)

    def results(self):
        return list(map(int, self.printed()))

    def is_settled(self):
        return True
