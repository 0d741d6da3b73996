"""Provides a dict that computes its missing values, and bounds its memory.

For each message, the server looks up things such as the route, the subscribers and the rights of its MQTT topic. In a
dict, finding a known value calls no Python code. But clients choose the MQTT topics, and may use ever new ones, so the
dict is emptied when it has about `BYTES_MAX`. Its owner has to clear it when the computed values become outdated.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")

BYTES_MAX = 8 << 20
ENTRY_BYTES = 120


class Cache(dict[Key, Value]):
    """Forgets everything when it is full. `size_of` estimates the bytes of a key and its value."""

    def __init__(self, compute: Callable[[Key], Value], size_of: Callable[[Key, Value], int]) -> None:
        super().__init__()
        self._compute = compute
        self._size_of = size_of
        self._size = 0

    def __missing__(self, key: Key) -> Value:
        value = self._compute(key)
        if self._size > BYTES_MAX:
            self.clear()
        self._size += ENTRY_BYTES + self._size_of(key, value)
        self[key] = value
        return value

    def clear(self) -> None:
        """Forgets everything."""
        super().clear()
        self._size = 0
