"""Joins orders with their payments. An order that has none after 15 minutes is reported as unpaid.

for topic in orders payments settlements; do zbroker topic create $topic; done
python payments.py &
echo '{"id": 7, "customer": "ann", "cents": 1750}' | zbroker produce orders
echo '{"order": 7, "cents": 1750}' | zbroker produce payments
"""

from msgspec import Struct

from zbroker.streams import App, Pair


class Order(Struct):
    id: int
    customer: str
    cents: int


class Payment(Struct):
    order: int
    cents: int


def settle(pair: Pair) -> dict[str, object]:
    order, payment = pair
    status = "unpaid" if payment is None else "paid" if payment.cents == order.cents else "wrong amount"
    return {"order": order.id, "customer": order.customer, "status": status}


app = App("payments")
orders = app.stream("orders", Order).key("id")
payments = app.stream("payments", Payment).key("order")
orders.join(payments, within="15m", how="left", grace="10s").map(settle).to("settlements")

if __name__ == "__main__":
    app.run()
