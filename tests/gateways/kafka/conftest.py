"""One node with a gateway for all tests that leave it intact."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator

import pytest
from gateways.kafka.kafka_clients import RawClient, gateway_pid

from zbroker import Admin
from zbroker.testing.nodes import NodeProcess, running_node


@pytest.fixture(scope="package")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(
        tmp_path_factory.mktemp("gateway"), kafka={"auto_create": 2}, topics={"fsync": "never", "retention": "2d"}
    ) as node:
        yield node


@pytest.fixture
def node(shared_node: NodeProcess) -> Iterator[NodeProcess]:
    """The test fails if it has made the gateway raise or end."""
    gateway_pid(shared_node)
    before = len(shared_node.said())
    yield shared_node
    said = shared_node.said()[before:]
    assert "Traceback" not in said, said
    assert "is started again" not in said, said


@pytest.fixture
def admin(node: NodeProcess) -> Iterator[Admin]:
    with Admin(node.servers, key=node.key, timeout=60) as admin:
        yield admin


@pytest.fixture
def name() -> str:
    """For the test's own topic and group."""
    return f"t{secrets.token_hex(6)}"


@pytest.fixture
def topic(admin: Admin, name: str) -> str:
    return admin.create_topic(name, partitions=2).name


@pytest.fixture
def connect(node: NodeProcess) -> Iterator[Callable[[], RawClient]]:
    clients: list[RawClient] = []

    def connect() -> RawClient:
        clients.append(RawClient(node.kafka, node.key))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def raw(connect: Callable[[], RawClient]) -> RawClient:
    return connect()
