"""Trace functions that put Ctrl-C into a call of the client."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Iterator
from typing import Any

from zbroker import OffsetOutOfRange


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


def interrupted(call: Callable[[], object], at: int) -> bool:
    """Whether Ctrl-C came in a call: Python looks for it where a function begins, and it comes at the `at`-th one."""
    left = at

    def each_call(frame: Any, _event: str, _arg: Any) -> None:
        nonlocal left
        left -= "/zbroker/client/" in frame.f_code.co_filename.replace("\\", "/")
        if left == 0:
            sys.settrace(None)
            raise KeyboardInterrupt

    try:
        with traced_by(each_call):
            call()
    except KeyboardInterrupt:
        return True
    except OffsetOutOfRange:
        pass
    return False
