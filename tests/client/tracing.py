"""Trace functions that put Ctrl-C into a call of the client."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def traced_by(trace: Callable[..., Any]) -> Iterator[None]:
    """Sets this thread's trace function, and collects no garbage meanwhile.

    The collector would run the destructors of earlier clients. A Ctrl-C in one of those never reaches the call.
    """
    before = sys.gettrace()
    gc.disable()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)
        gc.enable()
