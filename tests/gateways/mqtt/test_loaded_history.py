"""The old rows of a load reach no subscriber, by whichever way the server reads them."""

from __future__ import annotations

import pytest

from zbroker.protocol.chunks import Batch
from zbroker.protocol.loaded_history import AGE_MS, LOADED
from zbroker.protocol.messages import Fetch

RETAIN = (("mqtt.retain", b"1"),)


def load(rig, *ages, attributes=LOADED):
    """Appends a batch with a retained record for each age. The value is the age."""
    rows = [(b"farm/1", b"%d" % age, RETAIN) for age in ages]
    rig.cluster.produce("mqtt", rows, ages=ages, attributes=attributes)


@pytest.mark.parametrize("case", ["connected", "restart", "long backlog"])
def test_history_is_neither_published_nor_retained(new_rig, case):
    rig = new_rig(backlog=1)
    panel = rig.connect("panel", persistent=True)
    panel.subscribe("farm/#")
    if case != "connected":
        panel.drop()
    if case == "restart":
        rig.run(2)
        rig.servers["n1"].kill()
    load(rig, 2 * AGE_MS, 3 * AGE_MS, attributes=0)  # a device's late upload
    load(rig, 4 * AGE_MS, AGE_MS, AGE_MS + 1)
    load(rig, 5 * AGE_MS, 6 * AGE_MS)
    if case == "restart":
        rig.start()
    if case != "connected":
        rig.run()
        panel = rig.connect("panel", persistent=True)
    assert panel.payloads() == [b"%d" % (hours * AGE_MS) for hours in (2, 3, 1)]
    rig.restart(in_order=True)
    late = rig.connect("late")
    late.subscribe("farm/#")
    assert late.payloads() == [b"%d" % AGE_MS]
    assert rig.warnings == []


def test_a_live_message_behind_history_waits_only_for_its_fetches(rig, monkeypatch):
    panel = rig.connect("panel")
    panel.subscribe("farm/#")
    for _ in range(20):
        load(rig, *[2 * AGE_MS] * 100)
    rig.cluster.requests.clear()
    decoded, slices = [], Batch.slices
    monkeypatch.setattr(Batch, "slices", lambda batch, first: decoded.append(batch.header) or slices(batch, first))
    rig.connect("inverter").publish("farm/1", "live")
    assert panel.payloads() == [b"live"]
    assert not any(header.attributes for header in decoded)
    assert sum(isinstance(one, Fetch) and one.topic == "mqtt" for one in rig.cluster.requests) <= 3
