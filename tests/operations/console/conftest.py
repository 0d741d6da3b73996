"""One node, one console and one browser for all tests of a module."""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from operations.console.visitors import Person, Visitor
from shared.security.lab import Lab
from support.patience import PATIENCE
from support.tools import need, need_browser

from zbroker import Admin, Producer
from zbroker.testing.console import ConsoleProcess, chromium
from zbroker.testing.nodes import running_node


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node.servers


@pytest.fixture(scope="module")
def console(servers: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleProcess]:
    with ConsoleProcess(tmp_path_factory.mktemp("console"), servers, "--timeout", "30") as running:
        yield running
    assert "Traceback" not in running.said(), running.said()


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with Lab(tmp_path_factory.mktemp("lab")) as running:
        yield running


@pytest.fixture(scope="module")
def shared(lab: Lab) -> Iterator[ConsoleProcess]:
    """A console with TLS. It is given the administrator's key, which no visitor must get."""
    need("openssl")
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=test -addext"
    subprocess.run([*command.split(), "subjectAltName=IP:127.0.0.1"], cwd=lab.folder, check=True, capture_output=True)
    options = ["--tls-cert", lab.folder / "cert.pem", "--tls-key", lab.folder / "key.pem", "--key", lab.key]
    with ConsoleProcess(lab.folder, lab.servers, *map(str, options)) as running:
        yield running
    assert "Traceback" not in running.said(), running.said()


@pytest.fixture
def admin(servers: str) -> Iterator[Admin]:
    with Admin(servers, PATIENCE) as client:
        yield client


@pytest.fixture
def producer(servers: str) -> Iterator[Producer]:
    with Producer(servers) as client:
        yield client


@pytest.fixture
def topic(admin: Admin) -> str:
    return admin.create_topic(f"topic-{secrets.token_hex(4)}").name


@pytest.fixture
def visitor(console: ConsoleProcess) -> Visitor:
    return Visitor(console).sign_in()


@pytest.fixture(scope="module")  # Playwright runs an event loop in this thread, which other modules' tests would meet
def browser() -> Iterator[Any]:
    need_browser()
    with chromium() as running:
        yield running


@pytest.fixture
def person(browser: Any) -> Iterator[Person]:
    with browser.new_context(timezone_id="Asia/Kolkata", ignore_https_errors=True) as context:
        someone = Person(context.new_page())
        yield someone
        assert not someone.errors
