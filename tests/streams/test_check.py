"""`zbroker config check --app` tries an edited app against its state, while the earlier program runs."""

import json
import os
import runpy
import subprocess
import sys

from support.patience import PATIENCE

from zbroker import Producer
from zbroker.streams import AppAdmin
from zbroker.streams.worker.worker import check_start
from zbroker.testing.nodes import wait_for

PROGRAM = """
from zbroker.streams import App, count, tumbling
app = App("ovens", commit_interval="100ms")
app.stream("readings").filter(lambda celsius: celsius > 240).window(tumbling("1m")).aggregate(n=count()).to("hot")
"""


def test_an_edit_is_checked_and_nothing_is_written(node, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    key = {"key": os.environ["ZBROKER_KEY"]} if os.environ.get("ZBROKER_KEY") else {}
    services = {"ovens": {"zbroker": "app run ovens.py --wait-for-cluster --workers 2", **key}}
    cluster = {"name": "plant", "nodes": {"hall": node.servers}, "services": services, **key}
    (tmp_path / "hall.yaml").write_text(json.dumps({"node": "hall", "data": "hall", "cluster": cluster}))
    file = tmp_path / "ovens.py"

    def refusal(program):
        file.write_text(program)
        command = [sys.executable, "-m", "zbroker", "config", "check", tmp_path / "hall.yaml", "--app", "ovens"]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.stderr if done.returncode else None

    file.write_text(PROGRAM.replace("1m", "10m"))
    edited = runpy.run_path(str(file))["app"]
    file.write_text(PROGRAM)
    app = runpy.run_path(str(file))["app"]
    with AppAdmin(node.servers) as admin:
        admin.create_topics(["readings", "hot"])
        check_start(app.pipelines(), node.servers, None)
        assert admin.apps() == []
        with app.started(node.servers):
            registrations = admin.offsets("_streams.ovens.pipelines", "latest")
            assert refusal(PROGRAM.replace("240", "99")) is None
            check_start(edited.pipelines(), node.servers, None)  # no record has been processed
            with Producer(node.servers) as producer:
                producer.send("readings", b"250", key=b"oven")
            wait_for(lambda: admin.describe_app("ovens").tasks[0].processed, PATIENCE)
            assert "its state would be misread" in refusal(PROGRAM.replace("1m", "10m"))
            assert "importing the program starts app ovens" in refusal(PROGRAM + "app.run()")
            assert admin.offsets("_streams.ovens.pipelines", "latest") == registrations
