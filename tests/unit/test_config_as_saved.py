"""Node, cluster, users and key files as Windows, editors and web pages leave them, and the bounds on YAML."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from zbroker import ConfigError
from zbroker.cli.root import cli
from zbroker.node import config
from zbroker.node.config import yaml
from zbroker.operations.deploy.resources.user_entries import read_users
from zbroker.shared.security.keys import cluster_key, read_key

NODE = "# one of two\nnode: n1\ndata: my data\ncluster: lab.yaml\nlimits:\n  clients: 7\n"
CLUSTER = "name: lab\nopen: false\nvoters: [n1, n2]\nnodes:\n  n1: 10.0.0.1:5550\n  n2:\n    address: 10.0.0.2:5550\n"
USERS = "ada:\n  admin: true\nrobot:\n  read:\n    - maps.*\n  group: [night shift, day]\n"

FORMS = {
    "CR LF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "two marks": lambda text: ("\ufeff" + text).encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "blank lines": lambda text: text.replace("\n", "\n\t\n \n").encode(),
    "tabs": lambda text: text.replace(": ", ":\t").replace("\n", "\t# why\n\t# more\n").encode(),
    "web page": lambda text: re.sub(r"(?<![a-z]) ", "\xa0", text).replace("\n", "\xa0\n").encode(),
    "capitals": lambda text: text.replace("false", "False").replace("true", "YES").encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_result_of_the_clean_file(form, tmp_path):
    cluster_key(tmp_path / "key", servers="lab:1").write()
    files = {"node.yaml": NODE, "lab.yaml": CLUSTER, "users.yaml": USERS, "key": (tmp_path / "key").read_text()}

    def read(save):
        for name, text in files.items():
            (tmp_path / name).write_bytes(save(text) if form != "web page" or name != "key" else as_web_page(text))
        key = read_key(tmp_path / "key")
        return (
            config.load(tmp_path / "node.yaml"),
            read_users(yaml.read(tmp_path / "users.yaml")),
            key.pair.public,
            key.servers,
        )

    def as_web_page(text):
        return text.replace(" ", "\xa0").encode()

    clean = read(str.encode)
    assert (clean[0].data.name, clean[0].limits.clients, clean[1][0].admin, clean[3]) == ("my data", 7, True, "lab:1")
    assert read(FORMS[form]) == clean


def load(folder, data):
    return config.loads(
        f"node: n\ndata: {data}\ncluster: {{name: c, nodes: {{n: 'localhost:5550'}}}}", folder / "n.yaml"
    )


def test_json_that_is_indented_with_tabs(tmp_path):
    settings = {"node": "n", "data": "d", "cluster": {"name": "c", "nodes": {"n": "localhost:5550"}, "open": False}}
    assert config.loads(json.dumps(settings, indent="\t"), tmp_path / "n.yaml") == load(tmp_path, "d")


def test_white_space_inside_a_value_is_kept(tmp_path):
    assert load(tmp_path, "a\xa0b\tc").data.name == "a\xa0b\tc"
    assert load(tmp_path, "'\xa0a\t'").data.name == "\xa0a\t"


@pytest.mark.slow
@pytest.mark.parametrize("home", ["~", "$HOME", "${HOME}"])
def test_paths_know_the_home_folder(home, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "lab.yaml").write_text(f"name: c\nkey: {home}/k\nnodes: {{n: 'localhost:5550'}}")
    found = config.loads(f"node: n\ndata: {home}/d$$\ncluster: {home}/lab.yaml", "/elsewhere/n.yaml")
    assert (found.data, found.cluster.key, found.warning) == (tmp_path / "d$", tmp_path / "k", "")


@pytest.mark.parametrize("written", ["$HOME/d", "$NOT_SET_ANYWHERE", "d\xa0", "\xa0d", "d\xa0# SSD", "\u201cd\u201d"])
def test_a_folder_with_data_stays_in_use_under_its_literal_name(written, tmp_path):
    (tmp_path / written).mkdir(parents=True)
    (tmp_path / written / "node.json").touch()
    found = load(tmp_path, written)
    assert found.data == tmp_path / written
    assert "literally" in found.warning


def test_config_check_warns_of_a_path_of_windows(tmp_path):
    (tmp_path / "n.yaml").write_text("node: n\ndata: .\\data\ncluster: {name: c, nodes: {n: 'localhost:5550'}}")
    assert "path of Windows" in CliRunner().invoke(cli, ["config", "check", str(tmp_path / "n.yaml")]).output


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("$NOT_SET_ANYWHERE/d", "the variable NOT_SET_ANYWHERE is not set"),
        ("\u201cd\u201d", "typographic quotes"),
        ("\n\td", "indent with spaces"),
    ],
)
def test_what_cannot_be_read_names_its_cause(data, cause, tmp_path):
    with pytest.raises(ConfigError, match=cause):
        load(tmp_path, data)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[" * 33 + "]" * 33, "more than 32 levels"),
        ("- " * 100_000, "more than 32 levels"),
        ("0: &0 [a]\n" + "".join(f"{n + 1}: &{n + 1} [*{n}, *{n}]\n" for n in range(40)), "more than 500,000 values"),
    ],
    ids=["brackets", "dashes", "aliases"],
)
def test_yaml_has_bounds(text, cause):
    with pytest.raises(ConfigError, match=cause):
        yaml.parse(text.encode(), Path("f"))


def test_an_error_quotes_only_a_part_of_a_long_value():
    with pytest.raises(ConfigError, match="unknown key") as caught:
        config.loads("x" * 1000 + ": 1")
    assert len(str(caught.value)) < 500


def test_http_may_name_a_host(tmp_path):
    assert load(tmp_path, "d\nhttp: node1.local:5554").http == ("node1.local", 5554)
