"""The reference's examples of settings pass the node's own loaders."""

import pytest
import yaml
from docs.pages import DOCS, REFERENCE, examples

from zbroker.node import config
from zbroker.node.config.services import read_env_file

CLUSTER = {"name": "plant", "key": "cluster.key", "nodes": {"hall": "192.168.1.11:5550", "store": "192.168.1.12:5550"}}
SHOWN = [
    pytest.param(example.text, id=page.stem)
    for page in REFERENCE
    for example in examples(page.read_text(encoding="utf-8"))
    if example.kind == "yaml" and example.option("run by") == "tests/docs/test_settings.py"
]


@pytest.mark.parametrize("text", SHOWN)
def test_a_node_takes_the_settings(text, tmp_path):
    shown = yaml.safe_load(text)
    node = "node: hall\ndata: data\ncluster: cluster.yaml\n"
    cluster = yaml.safe_dump(CLUSTER)
    if "node" in shown:
        node = text
    elif "services" in shown:
        cluster += text
    else:
        node += text
    (tmp_path / "cluster.yaml").write_text(cluster, encoding="utf-8")
    loaded = config.loads(node, tmp_path / "node.yaml")
    assert [key for key in shown if not getattr(loaded, key)] == []


def test_the_env_file_has_the_values_that_it_seems_to_have(tmp_path):
    page = (DOCS / "reference/services.md").read_text(encoding="utf-8")
    (text,) = (example.text for example in examples(page) if example.kind == "ini")
    (tmp_path / "camera.env").write_text(text, encoding="utf-8")
    assert read_env_file(tmp_path / "camera.env") == {"LOGIN": "camera", "PASSWORD": "a #b", "PIN": "1234"}
