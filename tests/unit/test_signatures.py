"""Wrappers that repeat the arguments of another function keep the same names and defaults."""

from __future__ import annotations

import inspect

import pytest

from zbroker import AsyncProducer, AsyncTransaction, Producer, Transaction
from zbroker.testing.nodes import NodeProcess, running_node


def defaults(function):
    return {name: parameter.default for name, parameter in inspect.signature(function).parameters.items()}


@pytest.mark.parametrize(
    ("wrapper", "wrapped"),
    [
        (AsyncProducer, Producer),
        (AsyncProducer.send, Producer.send),
        (AsyncProducer.send_and_wait, Producer.send),
        (AsyncProducer.send_many, Producer.send_many),
        (Transaction.send, Producer.send),
        (Transaction.send_many, Producer.send_many),
        (AsyncTransaction.send, Producer.send),
        (AsyncTransaction.send_many, Producer.send_many),
        (running_node, NodeProcess),
    ],
)
def test_a_wrapper_has_the_arguments_of_the_function_that_it_wraps(wrapper, wrapped):
    assert defaults(wrapper) == defaults(wrapped)
