"""What a test needs besides Python and the extra `test`."""

from __future__ import annotations

import importlib
import importlib.util
import os
import shutil
import socket
from typing import NoReturn

import pytest


def missing(reason: str) -> NoReturn:
    """Skips a test for want of a tool, or fails it where all must run: `tox -m full` sets `ZBROKER_TEST_ALL`."""
    if os.environ.get("ZBROKER_TEST_ALL"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def library(name):
    """Returns an optional library, or does what `missing` does."""
    try:
        return importlib.import_module(name)
    except ImportError:
        missing(f"{name} is not installed")


def need(program: str) -> str:
    """The path of a program that a test cannot do without."""
    return shutil.which(program) or missing(f"{program} is not installed")


def skip_without_ipv6() -> None:
    """Many containers have no `::1`, and nothing can be installed that gives them one."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 on this machine")


def need_browser() -> None:
    """Like `need`, for Chromium and Playwright."""
    from zbroker.testing.console import find_chromium

    if importlib.util.find_spec("playwright") is None:
        missing("tests in a browser need the extra `browser`")
    if not find_chromium():
        missing("tests in a browser need chromium on the PATH")
