"""Words the records of `Stream.alarm` as sentences, and timestamps as local times. Pure."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo

import msgspec

from zbroker.base.text import escape_text


class Raised(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An alarm. `worst` is None for an infinite value, which JSON lacks."""

    alarm: str
    since: int
    worst: bool | int | float | None


class Cleared(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The end of an alarm."""

    cleared: str
    since: int
    until: int
    worst: bool | int | float | None


_DECODERS = (msgspec.json.Decoder(Raised), msgspec.json.Decoder(Cleared))


def parse_alarm(value: bytes) -> Raised | Cleared | None:
    """Returns a record of `Stream.alarm`, or None for any other value. A sentence would leave further fields out."""
    for decoder in _DECODERS:
        try:
            alarm: Raised | Cleared = decoder.decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue
        return alarm
    return None


def describe_alarm(alarm: Raised | Cleared, zone: tzinfo | None) -> str:
    """Returns an alarm or its end as one line, with times as in `local_time`.

    >>> describe_alarm(Raised("celsius above -15 for 20m", 1_767_226_200_000, -9.25), UTC)
    'Alarm: celsius above -15 for 20m. It began at 2026-01-01 00:10:00 UTC. The worst value so far is -9.25.'
    """
    since = local_time(alarm.since, zone)
    worst = _show_number(alarm.worst)
    if isinstance(alarm, Raised):
        sentence = f"Alarm: {escape_text(alarm.alarm)}. It began at {since}."
        return f"{sentence} The worst value so far is {worst}." if worst else sentence
    sentence = f"Cleared: {escape_text(alarm.cleared)}. It lasted from {since} to {local_time(alarm.until, zone)}."
    return f"{sentence} The worst value was {worst}." if worst else sentence


def local_time(timestamp: int, zone: tzinfo | None) -> str:
    """Returns a timestamp in a zone. With None, that is this machine's zone, with its offset at that time."""
    try:
        return f"{datetime.fromtimestamp(timestamp // 1000, UTC).astimezone(zone):%Y-%m-%d %H:%M:%S %Z}"
    except (OverflowError, OSError, ValueError):  # beyond the calendar, or on Windows near 1970
        return f"timestamp {timestamp}"


def _show_number(value: float | None) -> str:
    """Returns a number without the noise of floats, or empty text for a value that says nothing, such as True."""
    if value is None or isinstance(value, bool):
        return ""
    return f"{value:.7g}" if isinstance(value, float) else str(value)
