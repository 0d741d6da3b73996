"""The fixtures of the archive's tests, and a state folder that is of little use."""

import random

import pytest
from data.archive.conftest import admin, archive, bridge, name, run, servers, shared_node, topic  # noqa: F401
from support.state_folder import StateFolder

from zbroker.data.queries.session import QuerySession


@pytest.fixture
def harmed_files(seed, tmp_path, monkeypatch):
    """Gives queries files of a few records, and deletes or damages some of them before each query."""
    chance = random.Random(seed)
    state = StateFolder(tmp_path / "state", monkeypatch)
    run_query = QuerySession.run

    def harm_and_run(*arguments, **options):
        state.harm(chance)
        state.set_records(chance.choice([1, 3, 7]))  # for the next query
        return run_query(*arguments, **options)

    monkeypatch.setattr(QuerySession, "run", harm_and_run)
