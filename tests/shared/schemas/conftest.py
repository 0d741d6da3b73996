"""One node with a gateway, and a topic with the schema of `readings`."""

from __future__ import annotations

import itertools

import pytest
from shared.schemas.readings import SCHEMA
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node

_names = itertools.count()


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}, kafka={}) as node:
        yield node


@pytest.fixture
def servers(shared_node):
    return shared_node.servers


@pytest.fixture
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def run(servers, capsys):
    """Runs a command in this process. Returns its status, its output and what it said."""

    def run(*arguments):
        with pytest.raises(SystemExit) as end:
            cli.main([*map(str, arguments), "--servers", servers], prog_name="zbroker")
        return end.value.code, *capsys.readouterr()

    return run


@pytest.fixture
def plain(admin):
    """A new topic without a schema."""
    return admin.create_topic(f"plain{next(_names)}").name


@pytest.fixture
def topic(admin):
    name = admin.create_topic(f"checked{next(_names)}").name
    admin.set_schema(name, SCHEMA)
    return name
