"""A stream app that adds up each country's orders by day. Run it with `zbroker app run revenue.py`."""

from models import TIME_ZONE, Order

from zbroker.streams import App, count, total, tumbling

app = App("revenue")
(
    app.stream("orders", Order)
    .key("country")
    # With its window's start as its time, a day's result is found under that day.
    .window(tumbling("1d", tz=TIME_ZONE, grace="1m"), timestamp="start")
    .aggregate(orders=count(), revenue=total(lambda order: order.total))
    .to("revenue-daily")
)
