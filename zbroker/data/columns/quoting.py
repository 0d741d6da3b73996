"""Quotes names and texts for generated SQL, so that no character in them is read as syntax. Pure."""

from __future__ import annotations


def identifier(name: str) -> str:
    """Returns a name in SQL's quotes."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Returns a text as a constant."""
    return "'" + text.replace("'", "''") + "'"
