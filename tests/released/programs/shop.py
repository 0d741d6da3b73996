"""A stream app with each kind of state, and two rounds of input for it. Any release with streams can run it.

`shop.py FOLDER` leaves a stopped node's folder, the app's local state and a backup there, as they are after the first
round. `expected.json` has what the same release finds in the backup, and what it computes in the second round.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from zbroker import Admin, Consumer, Producer
from zbroker.backup import backup
from zbroker.streams import App, State, count, distinct, mean, tumbling
from zbroker.testing.nodes import running_node, wait_for

CENTURY = "36500d"
"""Windows of this size are open whenever the test runs."""
INPUTS, OUTPUTS = ("users", "orders", "payments"), ("totals", "windows", "deliveries", "paid", "baskets")
ROUNDS = [
    {
        "users": [{"user": "ann", "city": "Oslo"}, {"user": "bob", "city": "Bern"}],
        "orders": [{"user": "ann", "amount": 5}, {"user": "bob", "amount": 7}, {"user": "ann", "amount": 1}],
        "payments": [{"user": "ann", "amount": 5}],
    },
    {"orders": [{"user": "ann", "amount": 6}], "payments": [{"user": "bob", "amount": 7}]},
]


def make_app(servers, state_dir):
    app = App("shop", servers, state_dir=state_dir)
    orders = app.stream("orders").key("user")
    orders.aggregate(n=count(), mean=mean("amount"), kinds=distinct("amount")).to("totals")
    orders.window(tumbling(CENTURY)).aggregate(n=count()).to("windows")
    orders.join(app.table("users")).map(lambda pair: [pair.left, pair.right]).to("deliveries")
    orders.join(app.stream("payments").key("user"), within=CENTURY).map(lambda pair: pair.left).to("paid")

    @app.each(orders, to="baskets")
    def basket(order, seen: State[set]):
        seen.value = (seen.value or set()) | {order["amount"]}
        yield sorted(seen.value)

    return app


def records(servers, topic):
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return sorted(consumer, key=lambda record: (record.partition, record.offset))


def run_round(servers, state_dir, number):
    """Sends a round's input and runs the app; answers with all results so far, and the open windows."""
    with Producer(servers, compression="zstd") as producer:
        for topic, values in ROUNDS[number].items():
            for value in values:
                producer.send(topic, json.dumps(value), key=value["user"], headers=[("round", b"%d" % number)])
            producer.flush()
    app = make_app(servers, state_dir)
    orders, of_ann, pairs = [(3, 2, 2), (4, 3, 4)][number]

    def results():
        found = {
            topic: [(one.key.decode(), json.loads(one.value)) for one in records(servers, topic)] for topic in OUTPUTS
        }
        return {topic: sorted(map(json.dumps, found[topic])) for topic in OUTPUTS} | {
            "totals": dict(found["totals"]),  # how many updates there are depends on when the app commits
            "windows": app.state("windows").get("ann", []),
        }

    def is_done():
        found = results()
        counts = [len(found[topic]) for topic in ("deliveries", "baskets", "paid")]
        counts += [one["n"] for one in (found["totals"].get("ann", {"n": 0}), *found["windows"])]
        return counts == [orders, orders, pairs, of_ann, of_ann] and len(found["totals"]) == 2

    with app.started():  # `until_end` would close the windows
        wait_for(lambda: len(records(servers, "baskets")) == orders and is_done(), 60, "the app's results")
    return results()


def content(servers):
    """The inputs' records and settings, and the offsets of a group."""
    with Admin(servers) as admin:
        found = {"group": [[one.topic, one.partition, one.offset] for one in admin.describe_group("books").offsets]}
        for topic in INPUTS:
            found[topic] = {
                "settings": admin.describe_topic(topic).settings,
                "records": [
                    f"{one.partition} {one.offset} {one.timestamp} {one.key} {one.value} {one.headers}"
                    for one in records(servers, topic)
                ],
            }
    return found


def main(target):
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key="") as node:
        state = Path(scratch, "state")
        with Admin(node.servers) as admin:
            for topic in (*INPUTS, *OUTPUTS):
                admin.create_topic(topic, retention="forever", cleanup="compact" if topic == "users" else "delete")
            run_round(node.servers, state, 0)
            admin.delete_records("orders", 0, 1)
            admin.reset_group("books", 2, ["orders"])
        backup(node.servers, target / "backup", INPUTS)
        expected = {"backup": content(node.servers)}
        assert node.stop() == 0
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*"))
        shutil.copytree(state, target / "state")
        expected["app"] = run_round(node.start().servers, state, 1)
    (target / "expected.json").write_text(json.dumps(expected, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
