"""A real node packs in a child process, on every platform, and shows both sizes."""

import contextlib
import json
import re
import signal

import pytest
from click.testing import CliRunner
from core.log.world import World
from support.metrics import metrics_of
from support.packing import is_all_packed, packed_files, read_values, send_readings
from support.patience import PATIENCE

from zbroker.cli.root import cli
from zbroker.core.log.packs.encoder import encode_slice
from zbroker.core.log.packs.file import first_border
from zbroker.node.disk import pack_process
from zbroker.node.disk.pack_process import PackProcess
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.processes


def test_a_node_packs_and_reports_stored_bytes(tmp_path):
    with running_node(tmp_path, http=True) as node:
        node.admin.create_topic("t", segment_size="16KiB", fsync="never")
        sent = send_readings(node.servers, "t", 300)
        wait_for(lambda: is_all_packed(node), PATIENCE, "packing")
        assert "pack" not in node.said().replace(str(tmp_path), "")
        assert node.stop() == 0
        assert json.loads((node.data / "node.json").read_text())["format"] == 4
        stored = sum(path.stat().st_size for path in (*packed_files(node), *node.data.glob("topics/*/0/*.log")))
        node.start()
        assert read_values(node.servers, "t") == sent
        (part,) = node.admin.describe_topic("t").partitions
        assert part.size == stored < part.unpacked_size // 2
        sizes = wait_for(lambda: [size for name, size in metrics_of(node).items() if "log_size" in name], PATIENCE)
        assert sizes == [stored]
        described = CliRunner().invoke(cli, ["topic", "describe", "t", "--servers", node.servers]).output
        assert re.search(r"300 records, [\d.]+ KiB \([\d.]+ KiB unpacked\)", described)
        wait_for((node.data / "pack-reserve").exists, PATIENCE, "the reserve")


@pytest.fixture
def arguments():
    world = World(None)
    world.open()
    world.fill(20, size=1)
    return b"".join(world.kept()), first_border(0), 4096


@pytest.fixture
def failures():
    return []


@pytest.fixture
def process(failures):
    with contextlib.closing(PackProcess(yields=True, on_failed=failures.append)) as made:
        yield made


def test_a_killed_child_is_replaced_and_a_child_ends_with_its_node(process, arguments, failures):
    assert process.encode(b"damage", *arguments[1:]) is None
    process._child.kill()
    process._child.wait()
    assert process.encode(*arguments) == encode_slice(*arguments)
    assert failures == []
    process._child.stdin.close()
    assert process._child.wait(PATIENCE) == 0


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="no signal freezes a process here")
def test_a_frozen_child_is_replaced(process, arguments, monkeypatch):
    process.encode(*arguments)
    frozen = process._child
    frozen.send_signal(signal.SIGSTOP)
    monkeypatch.setattr(pack_process, "SLICE_TIMEOUT_S", 0.2)
    assert process.encode(*arguments) == encode_slice(*arguments)
    assert frozen.returncode == -signal.SIGKILL


def test_an_idle_child_is_ended(process, arguments, failures, monkeypatch):
    monkeypatch.setattr(pack_process, "IDLE_S", 0.01)
    process.encode(*arguments)
    wait_for(lambda: process._child is None, PATIENCE, "the child's end")
    assert failures == []


def test_the_node_encodes_by_itself_if_another_version_is_installed(process, arguments, failures, monkeypatch):
    monkeypatch.setattr(pack_process, "_GREETING", b"zbroker 0.1 packs\n")
    assert process.encode(*arguments) == process.encode(*arguments) == encode_slice(*arguments)
    (reason,) = failures
    assert "does not start zbroker" in reason
