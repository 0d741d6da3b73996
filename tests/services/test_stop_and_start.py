"""Stopping and starting services with the admin client."""

import psutil
import pytest
from services.plant_files import python, set_services
from support.patience import PATIENCE

from zbroker import Admin, InvalidRequest
from zbroker.backup import backup, restore
from zbroker.client.admin import service_operations
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import RequestTimedOut, WaitTimedOut
from zbroker.protocol import messages
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, wait_for


def described(node, stop=""):
    copy = messages.ServiceCopy(name="a", state="standby", stop=stop)
    return messages.DescribeServicesReply(node=node, services=[copy])


def stored_stop(wait):
    """Returns the operation at its first question about the copies' end."""
    operation = service_operations.stop_service("a", wait)
    operation.send(None)
    nodes = [messages.Node(name=name, host="127.0.0.1", port=1) for name in ("n1", "n2")]
    operation.send([messages.MetadataReply(nodes=nodes)])
    operation.send([described("n1"), described("n2")])
    operation.send([messages.StopServiceReply()])
    return operation


def test_a_stop_returns_when_the_last_copy_has_ended():
    operation = stored_stop(600)
    operation.send([described("n1", "stopped"), described("n2", "stopping")])
    with pytest.raises(StopIteration):
        operation.send([RequestTimedOut("silent"), described("n2", "stopped")])


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (RequestTimedOut("silent"), "does not answer"),
        (described("n2", "stopping"), "still waits"),
        (described("n2"), "does not know of the stop"),
    ],
)
def test_a_stop_names_the_nodes_that_have_not_confirmed_it(outcome, reason):
    with pytest.raises(WaitTimedOut, match=f"is stored, but n2 {reason}") as raised:
        stored_stop(0).send([described("n1", "stopped"), outcome])
    assert raised.value.details["nodes"] == ["n2"]


@pytest.fixture
def node(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    process = NodeProcess(tmp_path, key=tmp_path / "cluster.key")
    set_services(process, {"scale": python("import time; time.sleep(600)", key=str(process.key))})
    try:
        yield process.start()
    finally:
        process.kill()


def test_a_real_service_is_stopped_and_started_and_the_audit_log_has_both(node):
    with Admin(node.servers, PATIENCE, key=node.key) as admin:
        pid = wait_for(lambda: admin.services()[0].pid, PATIENCE, "the service")
        admin.stop_service("scale")
        assert not psutil.pid_exists(pid)
        assert admin.services()[0].state == "stopped"
        with pytest.raises(InvalidRequest, match="zbroker service start scale"):
            admin.restart_service("scale")
        admin.start_service("scale")
        wait_for(lambda: admin.services()[0].state == "running", PATIENCE, "the start")
    wait_for(lambda: "stop_service" in node.said() and "start_service" in node.said(), PATIENCE, "the audit log")


def test_a_restore_keeps_a_service_stopped_even_without_its_entry(node, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", str(node.key))
    saved = tmp_path / "saved"
    with Admin(node.servers, PATIENCE, key=node.key) as admin:
        admin.create_topic("weights")
        admin.stop_service("scale")
    backup(node.servers, saved)
    (tmp_path / "new").mkdir()
    new = NodeProcess(tmp_path / "new", key=node.key)
    try:
        with BatchClient(new.start().servers, PATIENCE, key=node.key) as client:
            assert "would be stopped" in restore(new.servers, saved, dry_run=True).notes[-1]
            assert client.stopped_services() == []
            assert "zbroker service start scale" in restore(new.servers, saved).notes[-1]
            assert client.stopped_services() == ["scale"]
            client.start_service("scale")
            restore(new.servers, saved)
            assert client.stopped_services() == []
    finally:
        new.kill()
