"""Counts orders by their payments, and readings by their rooms. Usage: tills.py SERVERS STATE_DIR"""

import sys

from zbroker.streams import App, count, hopping, total


def main(servers, state_dir):
    app = App("tills", servers=servers, state_dir=state_dir)
    orders = app.stream("orders").join(app.stream("payments"), within="1m", how="left")
    orders.aggregate(n=count(), paid=total(lambda pair: int(pair.right is not None))).to_table("paid")

    def rooms():
        return app.stream("readings").join(app.stream("places"), how="asof").key(lambda pair: pair.right)

    rooms().aggregate(n=count()).to_table("rooms")
    rooms().window(hopping("2d", "1d")).aggregate(n=count()).to_table("days")
    app.run(until_end=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
