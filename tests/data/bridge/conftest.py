"""Nodes, bridges and plain sockets for the tests of bridges."""

from __future__ import annotations

import itertools

import pytest
import zmq
from support.bridges import BridgeProcess, Postgres
from support.patience import PATIENCE
from support.sites import running_site

from zbroker import Admin
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node

_names = itertools.count()


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), http=True, topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture
def servers(shared_node):
    return shared_node.servers


@pytest.fixture
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def name():
    """A name for a topic, a group or a table that no other test has."""
    return f"t{next(_names)}x"


@pytest.fixture
def topic(admin, name):
    return admin.create_topic(name).name


@pytest.fixture
def bridge(servers, tmp_path):
    """Starts a bridge, which is killed at the end."""
    started = []

    def start(*arguments, **options):
        log = tmp_path / f"bridge{len(started)}.log"
        started.append(BridgeProcess(log, ["--servers", servers, *arguments], **options))
        return started[-1]

    yield start
    for one in started:
        one.kill()
        print(f"{one.log.name}:\n{one.said}")


@pytest.fixture
def run(servers, capsys):
    """Runs a bridge in this process, to its end. Returns its status and what it said."""

    def run(*arguments):
        with pytest.raises(SystemExit) as end:
            cli.main(["bridge", "--servers", servers, *map(str, arguments)], prog_name="zbroker")
        return end.value.code, capsys.readouterr().err

    return run


@pytest.fixture
def program():
    """Opens the socket of a program that knows nothing of zbroker."""
    context, opened = zmq.Context(), []

    def open_socket(kind, *, bind=None, connect=None, **options):
        socket = context.socket(kind)
        opened.append(socket)
        socket.rcvtimeo = socket.sndtimeo = PATIENCE * 1000
        for option, value in options.items():
            setattr(socket, option, value)
        socket.bind(bind) if bind else socket.connect(connect)
        return socket

    yield open_socket
    context.destroy(0)


@pytest.fixture(scope="session")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture
def sqlite_url(tmp_path):
    return f"sqlite:///{tmp_path}/plant.db"


@pytest.fixture
def postgres_url(postgres):
    return postgres.url


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.tools)])
def url(request):
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
def load(run, url, topic):
    """Runs a bridge from the topic to the table of the same name, to the end."""
    return lambda *more: run(f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", topic, "--until-end", *more)


@pytest.fixture
def site(tmp_path, name):
    """A node of its own, with a topic."""
    with running_site(tmp_path / "site") as site:
        with Admin(site.servers, PATIENCE) as admin:
            admin.create_topic(name)
        yield site
