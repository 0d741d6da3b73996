"""Creates the shop's topics, their schemas and the queue. Running it again changes nothing."""

from models import Order

import zbroker

# With a schema, a query knows the columns before the first day has ended. A Decimal is a JSON string.
REVENUE = {"type": "object", "properties": {"orders": {"type": "integer"}, "revenue": {"type": "string"}}}


def set_up(admin: zbroker.Admin) -> None:
    admin.create_topics(["orders", "revenue-daily"], exist_ok=True, retention="365d")
    admin.set_schema("orders", Order)
    admin.set_schema("revenue-daily", REVENUE)
    admin.declare_queue("invoices", "orders")


if __name__ == "__main__":
    with zbroker.Admin() as admin:
        set_up(admin)
