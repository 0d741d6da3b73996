"""Builds and parses the names of a task's inputs, and of the clocks that track their event time (`watermarks`).

An input's name is its partition and its index among the stage's inputs, such as `orders/3#1`. Its clock has the same
name. A repartition topic gets records from all tasks of the previous stage, and has a clock for each of these senders,
with the sender's number at the end of the name.

The names are keys in the stored `Progress`, so their format cannot change.
"""

from __future__ import annotations


def input_name(partition: str, index: int) -> str:
    """The name of a partition as one of a stage's inputs, and of its clock. A stage may read a topic twice."""
    return f"{partition}#{index}"


def sender_name(source: str, task: int) -> str:
    """The name of the clock of a task that sends to an input."""
    return f"{source}:{task}"


def is_sender_to(source: str, name: str) -> bool:
    """Whether a clock is that of a task that sends to an input."""
    return name.startswith(f"{source}:")


def parse_clock_name(name: str) -> tuple[str, int, int | None]:
    """The partition, the index of the input, and the sending task if there is one.

    >>> source = input_name("orders/3", 1)
    >>> source, parse_clock_name(source), sender_name(source, 2), parse_clock_name(sender_name(source, 2))
    ('orders/3#1', ('orders/3', 1, None), 'orders/3#1:2', ('orders/3', 1, 2))
    """
    partition, _, suffix = name.partition("#")
    index, _, sender = suffix.partition(":")
    return partition, int(index), int(sender) if sender else None
