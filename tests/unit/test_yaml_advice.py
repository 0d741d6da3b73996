"""A YAML error that quotes would fix says so, and no other error does."""

from pathlib import Path

import pytest

from zbroker.errors import ConfigError
from zbroker.node.config import yaml

BROKEN_ANYWHERE = ["*", "*.eu", "*eu", "@x", "%t %v", "`x`", "!x", "&", ">=5", "|x", "{topic}", "[::1]:5550", "null"]
BROKEN_ANYWHERE += ["{key}/x", "a: b", '"a" b', "'it's'"]


def read_text(document):
    """The text of `a`, or of the only element of that list."""
    value = yaml.parse(document.encode(), Path("f.yaml")).entries("a mapping")["a"][1]
    if document.startswith("{"):
        (value,) = value.elements("a list")
    return value.text("a text")


@pytest.mark.parametrize(
    ("form", "value"),
    [
        *(("a: %s\nb: 1\n", value) for value in (*BROKEN_ANYWHERE, "#", "-", "? x", "topic:", "&x", r'"C:\Users"')),
        *(("{a: [%s]}\n", value) for value in (*BROKEN_ANYWHERE, "x/{key}", "db?ssl=1", "tcp://[::1]:1")),
    ],
)
def test_the_error_names_the_quotes_that_repair_it(form, value):
    with pytest.raises(ConfigError, match=r"put .* quotes"):
        read_text(form % value)
    assert read_text(form % ("'" + value.replace("'", "''") + "'")) == value


@pytest.mark.parametrize(
    "document", ["a: [x\nb: 1\n", "a: [x", "a: 1\n  b: 2\n", "a:\n  b: 1\n c: 2\n", "a:\n", "a:\n- x\n"]
)
def test_other_errors_do_not_speak_of_quotes(document):
    with pytest.raises(ConfigError) as caught:
        read_text(document)
    assert "quotes" not in str(caught.value)
