"""The repository holds sources and stays light, and it sends nobody to a package index for zbroker."""

from __future__ import annotations

import configparser
import re

import pytest
from support.tree import ROOT, files

BYTES_MAX = 1_000_000
BUILD_OUTPUT = re.compile(
    r"(^|/)(target|build|dist|node_modules|__pycache__|\.installed|\.tox|\.venv|[^/]+\.egg-info)/"
    r"|\.(jar|class|pyc|o|a|so|dylib|dll|exe|whl)$"
    r"|^(?!tests/released/).*\.(zip|tar|tgz|gz)$"  # there, archives hold what released commits have stored
)
FROM_AN_INDEX = re.compile(
    r"""\b(pip3?|pipx|uv tool) +install +(--?[\w-]+ +)*\\?["']?zbroker(?![\w/-])(?!(\[[\w,]*\])? ?@)"""
)
"""The name is not ours on any index. A path or `zbroker[extra] @ URL` asks no index for it."""


def test_the_files_of_the_project_are_found():
    assert {"README.md", "configs/node1.yaml", "docs/reference/protocol.md", "tests/conftest.py", "tox.ini"} <= set(
        files()
    )


def test_no_build_output_is_tracked():
    assert [name for name in files() if BUILD_OUTPUT.search(name)] == []


def test_no_file_is_large():
    assert [name for name in files() if (ROOT / name).stat().st_size > BYTES_MAX] == []


def test_no_page_or_message_installs_zbroker_from_an_index():
    found = [
        f"{name}: {line.strip()}"
        for name in files()
        if not name.startswith("tests/")
        for line in (ROOT / name).read_text(encoding="utf-8", errors="replace").splitlines()
        if FROM_AN_INDEX.search(line)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("name", "built"),
    [
        ("examples/kafka/java/target/dependency/notes.txt", True),
        ("examples/node/node_modules/zeromq/package.json", True),
        ("bench/peers/kafka-clients.jar", True),
        ("zbroker.egg-info/PKG-INFO", True),
        ("zbroker-0.1.0.tar.gz", True),
        ("tests/released/folder.tar.gz", False),
        ("zbroker/streams/builder.py", False),
        ("tests/gateways/kafka/connect/pom.xml", False),
    ],
)
def test_build_output_is_told_from_sources(name, built):
    assert bool(BUILD_OUTPUT.search(name)) is built


@pytest.mark.parametrize(
    ("what", "from_an_index"),
    [
        ("zbroker", True),
        ("zbroker.", True),
        ("-q --upgrade zbroker==0.1", True),
        ("'zbroker[web]'", True),
        ("'zbroker[{frames}]'", True),
        ("'.[web]'", False),
        ("zbroker/", False),
        ("zbroker-0.1.0-py3-none-any.whl", False),
        ("'zbroker[web] @ git+file:///source'", False),
    ],
)
def test_an_index_is_told_from_a_path(what, from_an_index):
    assert bool(FROM_AN_INDEX.search(f"run pip install {what}")) is from_an_index


def test_the_folders_that_plain_tox_leaves_out_run_later() -> None:
    settings = configparser.RawConfigParser()
    settings.read(ROOT / "tox.ini", encoding="utf-8")
    assert settings["quick"]["without_optional"].replace("--ignore=", "") == settings["quick"]["optional"]
