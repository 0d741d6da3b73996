"""The released commits as fixtures."""

from __future__ import annotations

import fcntl
from functools import cache

import pytest
from released.releases import Release


@pytest.fixture(scope="session")
def install(tmp_path_factory, worker_id):
    """Gives the `Release` of a commit. All workers share its folder, so that Python compiles each module once."""
    own = tmp_path_factory.getbasetemp()
    shared = own if worker_id == "master" else own.parent

    @cache
    def install(commit):
        folder = shared / f"release-{commit}"
        folder.mkdir(exist_ok=True)
        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return Release(commit, folder)

    return install
