"""No user can pass off a batch as a batch of the MQTT server."""

from __future__ import annotations

import pytest
from gateways.mqtt.test_nodes import Device
from support.patience import PATIENCE
from support.rawclient import RawClient, batch

from zbroker import Consumer
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import ProducerIdReserved
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol import messages
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses

pytestmark = pytest.mark.keyless("the cluster has its own key")


def reserved_ids(rig):
    return [one.producer_id for one in rig.cluster.requests if isinstance(one, messages.ReserveProducerId)]


def test_a_snapshot_of_the_metadata_keeps_the_reservation():
    state = ClusterState()
    state.feature_level = FEATURE_LEVEL
    state.apply(ProducerIdReserved(7))
    assert snapshot_file.decode(snapshot_file.encode(state, 1, 0), "").state.reserved_producer_id == 7


def test_nodes_refuse_the_servers_producer_id_from_a_user(tmp_path):
    key = tmp_path / "cluster.key"
    cluster_key(key).write()
    with ClusterProcesses(tmp_path, 1, key=key, mqtt={}) as cluster:
        cluster.start_mqtt(PATIENCE)
        node = cluster.nodes["node1"]
        cluster.admin.add_user("app", tmp_path / "app.key", read="mqtt", write="mqtt", publish="#")
        with RawClient(node.servers, tmp_path / "app.key") as client:
            (server,) = client.ask(messages.DescribeProducers(topic="mqtt")).producers
            for epoch in (1, 2):
                forged = batch(b"forged", producer_id=server.producer_id, producer_epoch=epoch, base_sequence=2 - epoch)
                for request in (
                    messages.Produce(topic="mqtt"),
                    messages.ProduceIf(topic="mqtt", expected_end_offset=1),
                ):
                    refusal = client.ask(request, forged)
                    assert (refusal.code, "the MQTT server" in refusal.message) == ("forbidden", True)
            client.produce("mqtt", b"own")
        with Device(node.mqtt, "oven", login=("app", cluster.admin.set_password("app"))) as oven:
            oven.publish("bar", b"2.5")
        with Consumer(cluster.servers, "mqtt", key=key, start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"own", b"2.5"]
