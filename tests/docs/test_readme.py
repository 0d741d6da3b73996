"""The README runs from its first records to the kill, and prints what it shows. test_commands.py has the installation.

Three ranges of ports on loopback stand in for the three machines.
"""

import contextlib
import re

import pytest
from docs.pages import examples
from docs.test_examples import follow
from docs.test_tutorial import ROOT, Reader
from support.javascript import installed_examples

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.keyless("a reader makes the key")]


class LanReader(Reader):
    def with_ports(self, text):
        for machine, port in {"192.168.1.11": 5550, "192.168.1.12": 5560, "192.168.1.13": 5570}.items():
            text = text.replace(f"{machine}:5550", f"127.0.0.1:{port}")
        return super().with_ports(text)

    def type(self, command, status=0):
        return super().type(re.sub(r" +# .*", "", command), status)


def follow_all(text, reader, folder):
    steps = [example for example in examples(text) if example.is_run_here]
    assert steps
    for example in steps:
        follow(reader, example, folder)


@pytest.mark.real_starts
@pytest.mark.timeout(900)
def test_the_readme_prints_what_it_shows(tmp_path):
    page = (ROOT / "README.md").read_text(encoding="utf-8")
    _, on_one_node, on_three_nodes = re.split("## The first records|## Three machines", page)
    (tmp_path / "node_modules").symlink_to(installed_examples() / "node_modules")
    plain_ports = {"node1": 5555, "node2": 5565, "node3": 5575}
    with contextlib.closing(LanReader(tmp_path)) as reader:
        for config in (tmp_path / "configs").rglob("*.yaml"):
            text = config.read_text(encoding="utf-8").replace(
                "0.0.0.0:5595", f"127.0.0.1:{plain_ports.get(config.stem)}"
            )
            config.write_text(reader.with_ports(text), encoding="utf-8")
        reader.type("zbroker run configs/node1.yaml &")
        follow_all(on_one_node, reader, tmp_path)
        reader.type("kill %1")
        # The reader's first node was no job of this shell.
        follow_all(on_three_nodes.replace("%1", "%2"), reader, tmp_path)
        assert "down: node1" in reader.type("zbroker cluster status", 1)
