"""Two devices with one client id are named, and one device that takes over its own connection is not."""

from __future__ import annotations

import pytest

from zbroker.gateways.mqtt.status import status_of

ONE, OTHER = "10.0.1.1", "10.0.1.2"


def listed(rig):
    records = {record.key: record for record in rig.cluster.records("_mqtt")}
    return status_of(None, [record for record in records.values() if record.value is not None]).duplicate_clients


def take_turns(rig, hosts, pause, **options):
    clients = []
    for host in hosts:
        clients.append(rig.connect("ESP8266Client", host=host, **options))
        rig.run(pause)
    return clients


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "pause", "options"),
    [([ONE, OTHER] * 2, 30, {}), ([ONE, OTHER] * 2, 0, {"node": "n2", "persistent": True}), ([ONE] * 11, 2, {})],
    ids=["two hosts", "through a standby", "one address"],
)
def test_two_devices_with_one_client_id_are_named_with_their_addresses(new_rig, hosts, pause, options):
    rig = new_rig(2)
    addresses = tuple(sorted(str(client.socket.local) for client in take_turns(rig, hosts, pause, **options)[-2:]))
    (twin,) = listed(rig)
    assert (twin.user, twin.client, twin.addresses) == ("anonymous", "ESP8266Client", addresses)
    assert f"MQTT client 'ESP8266Client' of user anonymous: {' and '.join(addresses)} keep taking" in rig.log


@pytest.mark.parametrize(
    ("hosts", "pause"),
    [([ONE] * 12, 10), ([ONE, OTHER, ONE], 1), ([f"10.0.2.{number}" for number in range(6)], 1)],
    ids=["sleeps without closing", "roams and returns", "new addresses"],
)
def test_one_device_that_takes_over_its_own_connection_is_no_alarm(rig, hosts, pause):
    take_turns(rig, hosts, pause)
    assert (listed(rig), "keep taking" in rig.log) == ([], False)


def test_a_device_that_closes_its_connections_is_no_alarm(rig):
    for host in [ONE, OTHER] * 6:
        rig.connect("a", host=host, persistent=True).drop()
    assert listed(rig) == []


@pytest.mark.slow
@pytest.mark.parametrize("end", [lambda rig: rig.run(302), lambda rig: rig.restart()], ids=["time", "fail-over"])
def test_twins_leave_the_list_when_their_take_overs_have_ceased(rig, end):
    take_turns(rig, [ONE, OTHER] * 2, 0)
    assert listed(rig)
    end(rig)
    rig.run()
    assert listed(rig) == []
