"""What all tests share: how hypothesis searches, what they need, whether there are keys, and a node to test on."""

from __future__ import annotations

import gc
import logging
import os
import re
import signal
import tempfile
import time
from collections.abc import Generator, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from support import collection_order, forks, left_clients, marker_index, needs, platforms, temp_in_memory
from support.patience import PATIENCE
from support.seeds import mark_repeated_seeds
from support.transitions import check_transitions
from support.watchdog import Watchdog

from zbroker.base.system.signals import HANG_UP
from zbroker.client import exit_status
from zbroker.testing.nodes import NodeProcess, running_node, set_test_key

# Tests run side by side on small machines: how long one example takes says nothing there.
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
# The same examples in every run, so that a commit stays green. `--hypothesis-profile=explore` tries others.
settings.register_profile("zbroker", settings.get_profile("explore"), derandomize=True, database=None)
settings.register_profile("brief", settings.get_profile("zbroker"), max_examples=20)
settings.load_profile("zbroker")

check_transitions()

# One test names this module as a plugin, and pytest would object if another had imported it before.
pytest.register_assert_rewrite("zbroker.testing.pytest_plugin")


if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell has its background jobs ignore Ctrl-C, and so would every process that a test starts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
if HANG_UP is not None and signal.getsignal(HANG_UP) is signal.SIG_IGN:
    # The same holds for `nohup`. A handler protects this process as well, and children do not inherit it.
    signal.signal(HANG_UP, lambda *_: None)


# A client may log after its test, when pytest does not capture any more. Such lines would end up in the test report.
LOGGER = logging.getLogger("zbroker")
LOGGER.addHandler(logging.NullHandler())


SUMMARY_WIDTH = 400
"""Characters of a line of pytest's summary where no terminal sets a width: a failure's reason is not cut off."""


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.addoption("--keys", action="store_true", help="give keys to all real, fake and simulated nodes and clients")
    parser.addoption("--real-starts", action="store_true", help="start a new Python for every node and command")
    platforms.add_option(parser)
    pluginmanager.register(marker_index)
    pluginmanager.register(temp_in_memory)


def pytest_configure(config: pytest.Config) -> None:
    gc.disable()  # until the tests are collected, which creates millions of objects that all stay
    folder = tempfile.TemporaryDirectory(prefix="zbroker-keys-")
    config.add_cleanup(folder.cleanup)
    set_test_key(Path(folder.name, "cluster.key") if config.getoption("keys") else None)
    os.environ["_ZBROKER_PACK_REST_MS"] = "0"
    os.environ["XDG_CACHE_HOME"] = str(Path(folder.name, "cache"))  # the account's state folder stays untouched
    config.pluginmanager.register(Watchdog(grace=PATIENCE))
    config.pluginmanager.register(left_clients)
    if collection_order.is_due(config):
        config.pluginmanager.register(collection_order.Backwards())
    if forks.is_possible() and not (config.getoption("real_starts") or config.getoption("platform")):
        config.pluginmanager.register(forks.Forks(), "forks")


def pytest_unconfigure() -> None:
    """Keeps the records that tests have left to fail from deciding this process's exit status."""
    exit_status.set_at_end = lambda: None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """`-m smoke` and `-m "timed and …"` leave out files without such tests, since importing all files takes long."""
    marker = re.fullmatch(r"(smoke|timed)( and not \([^()]*\))?", config.getoption("markexpr"))
    if marker and collection_path.match("test_*.py"):
        return None if needs.may_have(marker[1], collection_path) else True
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if isinstance(item, pytest.Function):
        needs.mark(item)
        cases = item.get_closest_marker("long_cases")
        if cases and any(fnmatchcase(item.callspec.id, pattern) for pattern in cases.args):
            item.add_marker("long")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    platforms.select(config, items)
    mark_repeated_seeds(items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Holds a test to its markers, and undoes its log handlers. A `keyless` one must not share a node with others."""
    with pytest.MonkeyPatch.context() as patch:
        # A command that runs in this process puts its own handler there, which would write into later tests' output.
        patch.setattr(LOGGER, "handlers", list(LOGGER.handlers))
        if not (item.get_closest_marker("processes") or item.get_closest_marker("soak")):
            needs.refuse_nodes(patch)
        if item.get_closest_marker("keyless"):
            patch.delenv("ZBROKER_TEST_KEY", raising=False)
            patch.delenv("ZBROKER_KEY", raising=False)
        return (yield)


def pytest_collection_finish() -> None:
    """Hides the collected tests from the garbage collector: each visit to them would stop every thread of a test."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # simulations make many objects and few cycles
    gc.enable()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Has the lines that name failures say why also where they go to a file; they come after this."""
    if not terminalreporter.isatty():
        terminalreporter.config.get_terminal_writer().fullwidth = SUMMARY_WIDTH


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """A real node with default settings, as a process of its own."""
    with running_node(tmp_path / "node") as running:
        yield running


@pytest.fixture
def set_local_zone():
    with pytest.MonkeyPatch.context() as patch:

        def change(name):
            patch.setenv("TZ", name)
            time.tzset()

        yield change
    time.tzset()


@pytest.fixture
def flaws_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a test begin programs that only a pipeline with earlier state may run, and without their warnings."""
    monkeypatch.setattr("zbroker.streams.task.flaws.refuse", lambda *_, **__: None)
    monkeypatch.setattr("zbroker.streams.task.table_rows.TableReader._on_flaw", lambda *_: None)
    monkeypatch.setattr("zbroker.streams.task.processor.Processor.report_flaw", lambda *_: None)
