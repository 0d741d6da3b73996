"""Creates the shop's topic, its schema and the queue. Running it again changes nothing."""

from models import Order

import zbroker


def set_up(admin: zbroker.Admin) -> None:
    admin.create_topics(["orders"], exist_ok=True)
    admin.set_schema("orders", Order)
    admin.declare_queue("invoices", "orders")


if __name__ == "__main__":
    with zbroker.Admin() as admin:
        set_up(admin)
