"""One node and one `zbroker web` for all tests of a module."""

from __future__ import annotations

import pytest
from gateways.web.callers import Caller
from operations.console.conftest import admin, browser, lab, producer, servers, topic  # noqa: F401  (fixtures)

from zbroker.testing.web import WebProcess


@pytest.fixture(scope="module")
def static(tmp_path_factory):
    return tmp_path_factory.mktemp("site") / "static"


@pytest.fixture(scope="module")
def web(servers, static):  # noqa: F811
    static.mkdir()
    options = ["--timeout", "30", "--static", static, "--allow-origin", "http://friend.example:8000"]
    options += ["--ignore-parameter", "event"]
    with WebProcess(static.parent, servers, *options) as running:
        yield running
    assert "Traceback" not in running.said(), running.said()


@pytest.fixture
def caller(web):
    return Caller(web.port)
