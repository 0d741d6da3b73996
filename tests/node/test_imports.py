"""What a node loads before it serves, which is most of its start."""

import subprocess
import sys

import crc32c
import pytest

from zbroker.base import checksum


@pytest.mark.slow
def test_a_node_loads_nothing_that_only_others_need():
    code = "import sys, zbroker.cli.root, zbroker.cli.commands.node, zbroker.node.run\nprint(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert "zbroker.core.broker.broker" in loaded
    assert not {"asyncio", "email", "ssl", "importlib.metadata", "zbroker.client", "zbroker.streams"} & set(loaded)
    assert "zbroker.shared.schemas" not in loaded
    assert "hashlib" not in loaded  # with OpenSSL, a tenth of an idle node's memory


def test_the_checksum_is_the_librarys_however_it_is_loaded(monkeypatch):
    assert checksum.crc32c(b"123456789") == 0xE3069283
    monkeypatch.setattr(checksum, "find_spec", lambda _: None)
    assert checksum._load() is crc32c
