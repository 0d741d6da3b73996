"""Nothing disappears that a released commit has offered: names, arguments, flags, YAML keys, routes and metrics."""

from __future__ import annotations

import subprocess
import sys

import pytest
from released.releases import COMMITS, ELEVENTH, FIRST, HERE

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


REORDERED = ("zbroker.NodeDescription()", "zbroker.PartitionDescription()", "zbroker.UnhealthyPartition()")
"""Results into whose middle the second release has put a field. Only its order can hold, and the names of both."""

TAKE_A_CONSUMER_FIRST = ("zbroker.Producer.transaction()", "zbroker.AsyncProducer.transaction()")
"""Their first argument has another name now. That it still takes a timeout is tested with the transactions."""


SEND_OPTIONS = "partition timestamp headers on_delivery"
SPELLED_OUT = {
    "zbroker.AsyncProducer()": (
        "acks linger_ms batch_bytes compression buffer_bytes delivery_timeout request_timeout block_on_full max_block "
        "serializer key_serializer key client_id transactional_id transaction_timeout"
    ),
    "zbroker.AsyncProducer.send_and_wait()": SEND_OPTIONS,
    "zbroker.AsyncProducer.send_many()": SEND_OPTIONS,
    "zbroker.Transaction.send()": SEND_OPTIONS,
    "zbroker.Transaction.send_many()": f"{SEND_OPTIONS} timestamps",
    "zbroker.AsyncTransaction.send()": SEND_OPTIONS,
    "zbroker.AsyncTransaction.send_many()": f"{SEND_OPTIONS} timestamps",
    "zbroker.testing.nodes.running_node()": "port topics limits http log_format name cluster key kafka",
}
"""Functions that took `**options` in a release, with the keyword arguments that they must still accept."""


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


@pytest.mark.parametrize("commit", [*COMMITS, ELEVENTH])
def test_everything_of_a_release_is_still_there(commit, today):
    released = parse((HERE / f"data/public-{commit}.txt").read_text())
    if commit == FIRST:
        for thing in REORDERED:
            released[thing] = {word for word in released[thing] if ":" not in word}
    for thing, options in SPELLED_OUT.items():
        if "**" in released.get(thing, ()):
            released[thing].remove("**")
            released[thing] |= {f"{option}=" for option in options.split()}
    for thing in released.keys() & TAKE_A_CONSUMER_FIRST:
        released[thing] = {word.replace("0:timeout", "0:consumer") for word in released[thing]}
    assert lost(released, today) == []


def test_a_loss_is_noticed(today):
    released = parse(
        "$ zbroker run: --gone\nzbroker.Gone:\nzbroker.Admin.delete_topic(): 1:name name\n$ zbroker topic:"
    )
    assert lost(released, today) == ["$ zbroker run: --gone", "zbroker.Gone", "zbroker.Admin.delete_topic(): 1:name"]
