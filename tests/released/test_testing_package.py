"""What the first release's docs have shown of `zbroker.testing`."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zbroker
from zbroker.testing.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.history import History, check
from zbroker.testing.pytest_plugin import zbroker_simulation  # noqa: F401

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_the_example_of_a_simulated_cluster(request):
    cluster, history = request.getfixturevalue("zbroker_simulation"), History()
    SimulatedAdmin("admin", cluster).create_topic("sales", partitions=2)
    producer = SimulatedProducer("till", cluster, history, {"sales": 2})
    SimulatedConsumer("books", cluster, history, ("sales",))
    cluster.run(2)
    cluster.machines["n1"].kill()
    cluster.run(2)
    cluster.start("n1")
    producer.sending = False
    cluster.run(15)
    assert history.sends
    assert check(history, drained=True) == []


def run(folder, *arguments):
    command = [sys.executable, "-m", "zbroker.testing", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.long
def test_the_command_finds_the_clone_that_the_package_was_installed_from(tmp_path):
    shutil.copytree(Path(zbroker.__file__).parent, tmp_path / "zbroker")
    (tmp_path / "zbroker-1.dist-info").mkdir()
    (tmp_path / "zbroker-1.dist-info/direct_url.json").write_text(f'{{"url": "{ROOT.as_uri()}", "dir_info": {{}}}}')
    done = run(tmp_path, "--seeds", "2", "--jobs", "2", "--profile", "calm")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 seeds" in done.stdout
    assert "0 failed" in done.stdout
