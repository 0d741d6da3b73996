"""Nothing disappears that the manual of 0.28.0 shows: names, arguments, flags, YAML keys, routes and metrics."""

from __future__ import annotations

import subprocess
import sys

import pytest
from released.releases import HERE, LAST

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


def parse(listing):
    return {
        thing: set(words.split()) for thing, _, words in (f"{line} ".partition(": ") for line in listing.splitlines())
    }


def lost(released, today):
    return [
        f"{thing}: {' '.join(sorted(words - today[thing]))}" if thing in today else thing
        for thing, words in released.items()
        if thing not in today or words - today[thing]
    ]


@pytest.fixture(scope="module")
def today():
    done = subprocess.run([sys.executable, HERE / "programs/list_public.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return parse(done.stdout)


def test_everything_is_still_there(today):
    released = parse((HERE / f"data/public-{LAST}.txt").read_text())
    assert lost(released, today) == []


def test_a_loss_is_noticed(today):
    released = parse(
        "$ zbroker run: --gone\nzbroker.Gone:\nzbroker.Admin.delete_topic(): 1:name name\n$ zbroker topic:"
    )
    assert lost(released, today) == ["$ zbroker run: --gone", "zbroker.Gone", "zbroker.Admin.delete_topic(): 1:name"]
