"""A queue worker that writes an invoice for each order: `python invoices.py FOLDER [--until-empty]`."""

import argparse
from pathlib import Path

from models import Order

import zbroker


def write_invoice(order: Order, folder: Path) -> None:
    """Writes an order's invoice. A job can run twice, and then writes the same file again."""
    lines = [f"Invoice {order.id} for {order.customer}"]
    lines += [f"{item.quantity} x {item.product} at {item.price:.2f}" for item in order.items]
    lines.append(f"Total: {order.total:.2f} EUR")
    (folder / f"{order.id}.txt").write_text("\n".join(lines) + "\n", encoding="utf-8")


def work(folder: Path, *, until_empty: bool) -> None:
    folder.mkdir(exist_ok=True)
    with zbroker.QueueWorker(queue="invoices", deserializer=Order, job_timeout=60) as worker:
        worker.run(lambda job: write_invoice(job.value, folder), concurrency=4, until_empty=until_empty)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Writes an invoice for each order.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--until-empty", action="store_true", help="end when no order is waiting")
    arguments = parser.parse_args()
    work(arguments.folder, until_empty=arguments.until_empty)
