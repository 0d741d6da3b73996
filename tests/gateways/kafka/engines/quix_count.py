"""Counts the topic `numbers` by last digit with Quix Streams. For each number it writes "NUMBER COUNT" to `counts`.

Arguments: the bootstrap servers, and a folder for its state.
"""

import sys

from quixstreams import Application


def count(number, state):
    state.set("count", counted := state.get("count", 0) + 1)
    return f"{number} {counted}"


app = Application(
    broker_address=sys.argv[1],
    state_dir=sys.argv[2],
    consumer_group="count",
    auto_offset_reset="earliest",
    processing_guarantee="exactly-once",
    commit_interval=0.5,
    producer_extra_config={"transaction.timeout.ms": 30_000},  # a killed worker's transaction stays open so long
    consumer_extra_config={"session.timeout.ms": 20_000},  # it has to outlast a takeover of the group
)
numbers = app.dataframe(app.topic("numbers", value_deserializer="json"))
counts = numbers.group_by(lambda number: str(number % 10), name="digit").apply(count, stateful=True)
counts.to_topic(app.topic("counts", value_serializer="str"))
app.run()
