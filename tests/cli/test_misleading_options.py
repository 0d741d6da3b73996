"""Options that would give a wrong or empty result are refused, or cause a warning."""

import pytest

from zbroker.cli.commands.consume import _why_empty
from zbroker.cli.errors import repeated_options
from zbroker.cli.root import cli
from zbroker.formats.row_times import _parse_with, check_format


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("consume t --partition 0 --partition=1", ["--partition"]),
        ("group reset g --partition 0 --partition 1", ["--partition"]),
        ("produce t --key-field a --key-field b", ["--key-field"]),
        ("consume t --field a --field b --csv --csv --servers a:1 --servers b:1", []),
        ("work --queue a -- program --queue b", []),
    ],
)
def test_repeated_options(line, options):
    assert repeated_options(cli, line.split()) == options


@pytest.mark.parametrize("form", ["%Y-%M-%d", "%d.%M.%Y", "%Y-%M-%d %H:%m", "%Y %d", "%Y-%m-%d %I:%M"])
def test_a_format_that_gives_wrong_times_is_refused(form):
    with pytest.raises(ValueError, match="found"):
        check_format(form)


@pytest.mark.parametrize(("text", "hour"), [("01 PM", 13), ("13 PM", 13), ("12 AM", 0), ("00 AM", 0), ("12 PM", 12)])
def test_the_half_of_the_day_counts(text, hour):
    assert _parse_with(f"20260403 {text}", check_format("%Y%m%d %H %p")).hour == hour


def test_why_an_output_is_empty():
    assert "no topic matches" in _why_empty("earliest", None, has_position=False, has_topics=False)
    assert "--from earliest" in _why_empty(None, 5, has_position=False, has_topics=True)
    assert "swap" in _why_empty(("time", 6), 5, has_position=False, has_topics=True)
    assert not _why_empty(("time", 4), 5, has_position=False, has_topics=True)
    assert not _why_empty(None, 5, has_position=True, has_topics=True)
