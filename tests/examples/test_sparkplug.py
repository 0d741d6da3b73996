"""examples/sparkplug: the app's decisions in a simulation, and the README's commands on a node."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.tools import need

from zbroker.shared.mqtt.routes import Route, topic_for

SPARKPLUG = Path(__file__).parents[2] / "examples" / "sparkplug"
INT8, INT32, INT64, UINT32, FLOAT, BOOLEAN, DATA_SET = 1, 3, 4, 7, 9, 11, 16


@pytest.fixture
def test():
    return runpy.run_path(str(SPARKPLUG / "metrics.py"))["app"].simulate()


def send(test, topic, *metrics):
    """Sends the fields that the topic's schema would decode."""
    test.send("sparkplug", {"metrics": metrics}, key=f"spBv1.0/hall/{topic}")


def results(test):
    return [(record.key, record.value["metric"], record.value["value"]) for record in test.read("metrics")]


@pytest.mark.slow
def test_aliases_belong_to_their_sender_and_last_until_the_next_birth(test):
    send(test, "NBIRTH/a", {"name": "on", "alias": 0, "type": BOOLEAN, "flag": False})
    send(test, "DBIRTH/a/oven", {"name": "celsius", "alias": 1, "type": FLOAT, "short_float": 0.0})
    send(test, "NBIRTH/b", {"name": "volts", "alias": 1, "type": FLOAT, "short_float": 230.0})
    assert len(results(test)) == 3
    test.crash()
    send(test, "NDATA/a", {"alias": 0, "flag": True})
    send(test, "DDATA/a/oven", {"alias": 1, "short_float": 21.5}, {"name": "celsius", "is_null": True})
    send(test, "DCMD/a/oven", {"alias": 1, "short_float": 200.0})
    assert results(test) == [("hall/a", "on", True), ("hall/a/oven", "celsius", 21.5), ("hall/a/oven", "celsius", None)]
    send(test, "NBIRTH/a")
    send(test, "DDATA/a/oven", {"alias": 1, "short_float": 22.0})
    assert results(test) == []
    assert len(test.read("sparkplug-rejected")) == 1


@pytest.mark.parametrize(
    ("kind", "field", "expected"),
    [
        (INT8, {"short_integer": 0xFB}, [-5]),
        (INT8, {"short_integer": 0xFFFFFFFB}, [-5]),
        (INT32, {"short_integer": 2**31 - 1}, [2**31 - 1]),
        (INT64, {"long_integer": 2**64 - 1}, [-1]),
        (UINT32, {"short_integer": 2**32 - 1}, [2**32 - 1]),
        (DATA_SET, {}, []),
    ],
)
def test_a_value_has_the_type_of_its_birth(test, kind, field, expected):
    send(test, "NBIRTH/a", {"name": "x", "alias": 5, "type": kind})
    send(test, "NDATA/a", {"alias": 5, **field})
    assert [value for _, _, value in results(test)] == expected


def test_the_route_takes_all_but_the_state_of_hosts():
    (line,) = re.findall(r"mqtt_routes:\n +(.*)", (SPARKPLUG / "README.md").read_text(encoding="utf-8"))
    topics = "spBv1.0/hall/NBIRTH/a", "spBv1.0/hall/DDATA/a/oven", "spBv1.0/STATE/scada"
    assert [topic_for([Route(*line.split(": "))], topic) for topic in topics] == ["sparkplug", "sparkplug", "mqtt"]


@pytest.mark.keyless("a reader has no key")
def test_the_readme_prints_what_it_shows(node, tmp_path):
    need("protoc")
    folder = shutil.copytree(SPARKPLUG, tmp_path / "sparkplug")
    readme = (folder / "README.md").read_text(encoding="utf-8")
    script = "".join(re.findall(r"```sh\n(.*?)```", readme, re.DOTALL))
    (shown,) = re.findall(r"```text\n(.*?)```", readme, re.DOTALL)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = os.environ | {"ZBROKER_SERVERS": node.servers, "PATH": path}
    done = subprocess.run([need("bash"), "-ec", script], cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith(shown)
