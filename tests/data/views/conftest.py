"""One node for each file, and workers that the test steps in its own thread."""

from __future__ import annotations

import pytest
from data.archive.conftest import admin, archive, name, run, servers, shared_node  # noqa: F401
from support.state_folder import StateFolder
from support.views import Site

from zbroker.data.views import feeds, progress, schedule, view, worker


@pytest.fixture(autouse=True)
def state_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


@pytest.fixture
def state(state_folder, monkeypatch):
    """The state folder, with files of three records."""
    return StateFolder(state_folder, monkeypatch)


@pytest.fixture
def site(servers, admin, name, monkeypatch):  # noqa: F811
    """A site whose workers look at everything in each step, and hardly rest."""
    for module, constant in ((feeds, "LOOK_S"), (view, "LOOK_S"), (progress, "COMMIT_S"), (schedule, "RETRY_FACTOR")):
        monkeypatch.setattr(module, constant, 0)
    for module, constant in ((schedule, "RETRY_MIN_S"), (schedule, "RETRY_MAX_S"), (worker, "FENCED_PAUSE_S")):
        monkeypatch.setattr(module, constant, 0.2)
    monkeypatch.setattr(worker, "REPLACED_PAUSE_S", 0)
    monkeypatch.setattr(schedule, "CPU_SHARE", 1)
    monkeypatch.setattr(feeds.Feeds, "_watch", lambda *_: None)
    with Site(servers, admin, name) as found:
        yield found
