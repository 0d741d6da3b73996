"""Real nodes with services, and the files of examples/plant."""

from __future__ import annotations

import json
import shutil
import signal
import sys
from pathlib import Path

from support.patience import PATIENCE

from zbroker.testing.nodes import free_ports, wait_for

EXAMPLE = Path(__file__).parents[2] / "examples" / "plant"


def python(code, **keys):
    """Returns the entry of a service that runs some Python."""
    return {"command": [sys.executable, "-S", "-c", code], **keys}


def set_services(node, services, *, shared=False):
    """Writes `services:` into a node's file, or into the cluster's part of it. Each service gets the node's key."""
    config = json.loads(node.config.read_text())
    key = {"key": node.key} if node.key else {}
    place = config["cluster"] if shared else config
    place["services"] = {name: key | entry for name, entry in services.items()}
    node.config.write_text(json.dumps(config, indent=1))


def reload(node):
    """Sends SIGHUP, and waits until the node has accepted or refused its files."""
    before = node.said().count("reloaded")
    node.send_signal(signal.SIGHUP)
    wait_for(lambda: node.said().count("reloaded") > before, PATIENCE, "the reload")


def copy_example(folder, mqtt_port=1883, *, web_port=5580, webhook=None):
    """Copies the example into a folder, with the ports and the webhook of a test. Returns the cluster's file."""
    shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True)
    file = folder / "cluster.yaml"
    text = file.read_text()
    assert text.count("1883") == 1
    text = text.replace("1883", str(mqtt_port))
    webhook = webhook or f"json://127.0.0.1:{free_ports(1)}"
    text = text.replace('"syslog://"', f'"{webhook}"')
    text = text.replace("127.0.0.1:5580", f"127.0.0.1:{web_port}")
    file.write_text(text)
    return file
