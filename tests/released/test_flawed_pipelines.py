"""A pipeline of 0.28 that would be refused today goes on, and both versions can run the state of a fast clock."""

import json
import runpy
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.bridges import stored
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import newest_versions
from zbroker.streams.admin import AppAdmin
from zbroker.streams.afresh import FreshStart
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.keyless(reason="about stored state")]

VERSION_0_28 = "c28f6428"
PROGRAM = """
from zbroker.streams import App, count, tumbling

app = App("vans", {servers!r}, state_dir={state!r})
hours = app.stream("in").window(tumbling("1h")).aggregate(n=count())
hours.filter(lambda hour: hour["n"] < {limit}).to("out")
"""


def test_it_goes_on_with_a_finding_until_it_is_edited(install, tmp_path):
    with running_node(tmp_path / "node") as node, AppAdmin(node.servers) as admin:
        admin.create_topics(["in", "out"], partitions=1)
        program, now = tmp_path / "vans.py", int(time.time() * 1000)

        def write(limit):
            program.write_text(PROGRAM.format(servers=node.servers, state=str(tmp_path / "state"), limit=limit))
            return runpy.run_path(str(program))["app"]

        def send(key, lead):
            with Producer(node.servers) as producer:
                producer.send("in", b"1", key=key, timestamp=now + lead)

        def run_former():
            install(VERSION_0_28).python("-m", "zbroker", "app", "run", str(program), "--until-end")

        def findings():
            return [one for one in admin.cluster().findings if one.code == "app_may_be_wrong"]

        app = write(9)
        with pytest.raises(InvalidApp, match="pipeline out would give wrong results"):
            app.run(until_end=True)
        assert sorted(topic.name for topic in admin.topics()) == ["in", "out"]
        send("right", 0)
        run_former()

        send("fast", 7_200_000)
        send("fast", 7_200_000)
        with ThreadPoolExecutor() as pool:
            running = pool.submit(app.run)
            try:
                wait_for(findings, PATIENCE)
                wait_for(lambda: [one.offset for one in admin.committed("vans")] == [3], PATIENCE)
            finally:
                app.stop()
            running.result()
        (finding,) = findings()
        assert (finding.subject, finding.unhealthy) == ("vans", False)
        assert 'write .to_table("out") in place of .to("out")' in finding.sentence

        send("right", 0)
        run_former()
        found = {row.key: json.loads(row.value)["n"] for row in newest_versions(stored(node.servers, "out"))}
        assert found == {b"right": 2, b"fast": 2}

        with pytest.raises(InvalidApp, match="would give wrong results"):
            FreshStart(admin, app.pipelines())
        with pytest.raises(InvalidApp, match="from before the edit can go on"):
            write(8).run(until_end=True)
