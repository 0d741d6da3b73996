"""What writers are told when the node hangs or is gone, and the end of the process."""

import pytest
from gateways.web.callers import Caller
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.slow, pytest.mark.keyless("test_rights.py has the logins")]


def test_only_a_write_that_may_be_stored_gets_504(tmp_path):
    with running_node(tmp_path / "node") as node, WebProcess(tmp_path, node.servers, "--timeout", "2") as web:
        caller = Caller(web.port)

        def post(value):
            return caller.ask("POST", "/topics/t", value)

        with Admin(node.servers, PATIENCE) as admin:
            admin.create_topic("t")
        wait_for(lambda: post(b"before").status == 200, PATIENCE)
        node.freeze()
        answer = post(b"unknown")
        assert (answer.status, answer.json["outcome_unknown"]) == (504, True)
        assert "may have been made" in answer.json["detail"]

        node.kill()
        wait_for(lambda: post(b"unknown").status == 503, PATIENCE)
        answer = post(b"refused")
        assert (answer.status, answer.headers["retry-after"]) == (503, "1")
        node.start(PATIENCE)
        wait_for(lambda: post(b"after").status == 200, PATIENCE)
        with caller.follow("t", from_="earliest") as stream:
            for value in iter(lambda: stream.values(1)[0], "after"):
                assert value != "refused"
            web.process.terminate()
            assert web.process.wait(PATIENCE) == 0
    assert "Traceback" not in web.said(), web.said()
