"""Kafka's configs and transactions in a cluster that still has a node of the second release."""

import re

import pytest
from gateways.kafka.kafka_clients import RawClient, create, own_configs, set_configs
from released.releases import SECOND
from released.test_rolling_upgrade import TODAY, MixedCluster

from zbroker.gateways.kafka.errors import Code
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.keyless("it is about feature levels")]


@pytest.mark.long
def test_configs_hold_beside_an_old_node_and_read_back_once_it_is_upgraded(install, tmp_path):
    cluster = MixedCluster(tmp_path, 2, session_timeout="5s", kafka={})
    try:
        cluster.spawn("node1", TODAY)
        cluster.spawn("node2", install(SECOND).folder)
        wait_for(cluster._all_serve, 60)
        configs = {"max.message.bytes": "10485760", "cleanup.policy": "delete"}
        with RawClient(cluster.nodes["node1"].kafka) as raw:
            create(raw, "orders", configs)
            assert set_configs(raw, "orders", {"compression.type": "lz4"}) == 0
            assert set_configs(raw, "orders", {"retention.ms": "5"}, validate_only=True) == 0
            assert own_configs(raw, "orders") == {"max.message.bytes": "8323072"}
            assert raw.ask("FindCoordinator", 3, key_type=1, key="billing").error_code == 0
            refusal = raw.ask("InitProducerId", transactional_id="billing", transaction_timeout_ms=1000)
            assert refusal.error_code == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            wait_for(lambda: re.search("'billing' is refused: .*node2", cluster.nodes["node1"].said()), 60)
            assert raw.ask("ListTransactions").error_code == 0
        assert "cannot keep max.message.bytes, cleanup.policy as set" in cluster.nodes["node1"].said()
        cluster.stop("node2")
        cluster.bring_back("node2", TODAY)
        with RawClient(cluster.nodes["node1"].kafka) as raw:
            wait_for(lambda: set_configs(raw, "orders", configs) == 0 and own_configs(raw, "orders") == configs, 60)
            assert raw.ask("FindCoordinator", 3, key_type=1, key="billing").error_code == 0
            (found,) = raw.ask("DescribeTransactions", transactional_ids=["billing"]).transaction_states
            assert found.error_code == Code.TRANSACTIONAL_ID_NOT_FOUND
        assert cluster.admin.cluster().feature_level < 5, "a question has ended the way back"
    finally:
        cluster.close()
