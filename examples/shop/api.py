"""The shop's HTTP API: takes orders, and reports each day's revenue. Run it with `uvicorn api:app`."""

from contextlib import asynccontextmanager
from datetime import date
from decimal import Decimal

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from models import TIME_ZONE, Order
from pydantic import BaseModel

import zbroker

# The record key is the order's id. Of an order that was posted twice, only the last record counts.
REVENUE_BY_DAY = """
    with latest as (select * from orders qualify row_number() over (partition by _key order by _offset desc) = 1),
    lines as (select _key, _timestamp::date as day, unnest(items) as item from latest)
    select day, count(distinct _key), sum(item.quantity * item.price::decimal(18, 2))
    from lines group by day order by day
"""


class Day(BaseModel):
    day: date
    orders: int
    revenue: Decimal


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with zbroker.AsyncProducer(serializer="json", delivery_timeout=20) as producer:
        app.state.producer = producer
        yield


app = FastAPI(title="Tea shop", lifespan=lifespan)


@app.exception_handler(zbroker.ZBrokerError)
def report_outage(_request: Request, error: zbroker.ZBrokerError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, status_code=503)


@app.post("/orders", status_code=201)
async def place_order(order: Order) -> dict[str, str]:
    """Answers only when the order is on the cluster's disks."""
    delivery = await app.state.producer.send("orders", order, key=order.id, timestamp=order.placed_at)
    await delivery
    return {"id": order.id, "total": str(order.total)}


@app.get("/revenue")
def revenue_by_day() -> list[Day]:
    """Adds up each day's orders. A query blocks, so this is no `async def`, and FastAPI gives it a thread."""
    rows = zbroker.query(REVENUE_BY_DAY, time_zone=TIME_ZONE).fetchall()
    return [Day(day=day, orders=orders, revenue=revenue) for day, orders, revenue in rows]
