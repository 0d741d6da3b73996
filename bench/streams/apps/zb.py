"""zbroker, with its defaults."""

import sys

from msgspec import Struct

from bench.streams.workload import WINDOW
from zbroker.streams import App, count, total, tumbling


class Order(Struct):
    id: int
    user: str
    amount: int
    note: str


def main(job: str, variant: str, servers: str, source: str, name: str, folder: str) -> None:
    guarantee = "at_least_once" if variant == "at least once" else "exactly_once"
    app = App(name, servers, state_dir=folder, guarantee=guarantee)
    orders = app.stream(source, Order)
    if variant == "key":
        orders = orders.key("user")
    if job == "filter":
        paid = orders.filter(lambda order: order.amount > 0)
        paid.map(lambda order: {"id": order.id, "cents": order.amount * 100, "note": order.note}).to(name)
    elif job == "window":
        orders.window(tumbling(f"{WINDOW}ms", grace="0s")).aggregate(n=count(), total=total("amount")).to(name)
    else:
        orders.aggregate(n=count()).to(name)
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
