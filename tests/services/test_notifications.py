"""`zbroker notify` as a service, beside a service that fails. The SMTP server and the webhook are real."""

import pytest
from services.plant_files import reload, set_services
from support.inboxes import SECRET, MailServer, Webhook
from support.patience import PATIENCE

from zbroker.base.service_reports import FAILING_WINDOW_S
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, wait_for

pytestmark = [pytest.mark.soak, pytest.mark.processes]


@pytest.fixture
def node(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    process = NodeProcess(tmp_path, key=tmp_path / "cluster.key", topics={"fsync": "never"})
    yield process
    process.kill()


def about_the_camera(inbox):
    """Returns the messages about the service. A busy or full machine may cause other true reports."""
    return [message.body for message in inbox.messages if "service camera" in message.body]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("recovery", ["by a new entry", "by itself"])
def test_a_failing_service_sends_one_message_and_its_recovery_one(node, tmp_path, recovery):
    with MailServer() as mail, Webhook() as webhook:
        (tmp_path / "notify.env").write_text(f"ZBROKER_NOTIFY={mail.url} {webhook.url}\n")
        services = {
            "notify": {"zbroker": "notify --after 1s", "env_file": "notify.env"},
            "camera": {"command": ["sh", "-c", "test -e plugged-in && exec sleep 3600; echo private; exit 3"]},
        }
        set_services(node, services)
        node.start(PATIENCE)
        wait_for(lambda: about_the_camera(mail) and about_the_camera(webhook), PATIENCE, "the failure")
        ends = node.said().count("service camera ended")
        wait_for(lambda: node.said().count("service camera ended") > ends, PATIENCE, "one more end")

        if recovery == "by itself":
            (tmp_path / "plugged-in").touch()
        else:
            set_services(node, services | {"camera": {"command": "sleep 3600"}})
            reload(node)
        for inbox in mail, webhook:
            wait_for(lambda inbox=inbox: about_the_camera(inbox)[1:], FAILING_WINDOW_S + PATIENCE, "the recovery")
        assert node.stop(PATIENCE) == 0

    for inbox in mail, webhook:
        failure, resolved = about_the_camera(inbox)
        assert "Problem: the service camera keeps ending on node1; the last time, it ended with status 3" in failure
        assert "zbroker service describe camera" in failure
        assert "Resolved: the service camera" in resolved
        assert "private" not in failure + resolved
    assert SECRET not in node.said()
