"""The goals of zbroker's MQTT server."""

from __future__ import annotations

from bench.harness.goals import Goal, Goals
from bench.mqtt import cases

GOALS = Goals(
    cases.SCENARIO,
    Goal("200 devices: the rate, NATS's as 1", cases.DEVICES, cases.RATE, 1.4, "nats"),
    Goal("200 devices: the rate, a durable Mosquitto's as 1", cases.DEVICES, cases.RATE, 2.5, "mosquitto-durable"),
    Goal("200 devices: reached the subscriber, %", cases.DEVICES, cases.REACHED, 100),
    Goal("one waiting device: messages a second", cases.WAITING, cases.RATE, 350),
    Goal("200 subscribers: CPU time of a delivery, Mosquitto's as 1", cases.FANOUT, cases.CPU, 1.5, "mosquitto"),
    Goal("a lone message: median, ms", cases.LONE, cases.MEDIAN, 3),
    Goal("2,000 connections: the MQTT server's memory, MiB", cases.CROWD, cases.MEMORY, 60),
    Goal("a kill: until all devices publish again, s", cases.KILL, cases.GAP, 5),
)
