"""Delivers messages to one URL, through Apprise. The URL has secrets, so no part of it but the scheme is ever shown."""

from __future__ import annotations

import hashlib
import logging
import logging.handlers
import re
import sys
from collections.abc import Iterable
from urllib.parse import parse_qs, quote, unquote

import apprise
from apprise.utils.parse import parse_urls

from zbroker.notify.messages import Message

BODY_MAX = 30_000
CAUSE_PREFIX = "Socket Exception: "
"""How Apprise begins the line with the cause of a failure, such as a refused password. It logs that for debugging."""
_SCHEME = re.compile(r"([a-z][a-z0-9]{1,15})://", re.IGNORECASE)
_DROPPED = re.compile(r"dropp(ed|ing)|ignor(ed|ing) invalid", re.IGNORECASE)
"""How Apprise warns of a wrong recipient. It then reports success for the others."""

# A result has only the lines that Apprise's logger lets through. They may have secrets, so they go nowhere else.
logging.getLogger("apprise").setLevel(logging.DEBUG)
logging.getLogger("apprise").propagate = False


class BadUrl(ValueError):
    """Apprise does not take a URL."""


class NotDelivered(Exception):
    """A service has not taken a message. The text says why, without secrets."""


class Destination:
    """One URL.

    Attributes:
        name: for people, such as `URL 2 (mailto)`.
        id: the same for equal URLs. It is stored in the cluster, so it is slow to guess a password from.

    Raises:
        BadUrl
    """

    def __init__(self, url: str, number: int) -> None:
        scheme = _SCHEME.match(url)
        if scheme is None:
            raise BadUrl(f"expected URL {number} to begin with a service, such as mailtos://, ntfys:// or json://")
        self.name = f"URL {number} ({scheme[1]})"
        service, warnings = _instantiate(url)
        if service is None:
            advice = "compare it with Apprise's documentation"
            if scheme[1].lower() in ("http", "https"):
                advice = "for a webhook, write json:// or jsons:// instead"
            raise BadUrl(f"the service or the form of {self.name} is wrong: {advice}")
        if mistake := _misreading(url, service.host or "", warnings):
            raise BadUrl(f"{self.name} {mistake}")
        if service.overflow_mode == apprise.OverflowMode.UPSTREAM:
            service.overflow_mode = apprise.OverflowMode.SPLIT  # a service would refuse a long message for ever
        self.id = hashlib.pbkdf2_hmac("sha256", url.encode(errors="replace"), b"zbroker notify", 20_000).hex()[:12]
        self._url = url
        self._body_max = min(service.body_maxlen, BODY_MAX)
        self._apprise = apprise.Apprise(service)

    def send(self, message: Message) -> None:
        """Returns once the service has taken a message.

        Raises:
            NotDelivered
        """
        result = self._apprise.notify(
            message.body(self._body_max),
            message.title,
            apprise.NotifyType(message.kind),
            body_format="text",  # or markup in a record would be taken as markup
            log_level=logging.DEBUG,
        )
        if result:
            return
        reasons = [
            entry.message.removeprefix(CAUSE_PREFIX).rstrip(".").replace(".,", ",")
            for entry in result.logs()
            if entry.level in ("WARNING", "ERROR") or entry.message.startswith(CAUSE_PREFIX)
        ]
        raise NotDelivered(hide_url(": ".join(dict.fromkeys(reasons)), self._url) or "Apprise gives no reason")


def _instantiate(url: str) -> tuple[apprise.NotifyBase | None, list[str]]:
    """Returns Apprise's service for a URL, and the warnings that Apprise has logged about the URL."""
    logger = logging.getLogger("apprise")
    handler = logging.handlers.BufferingHandler(capacity=sys.maxsize)
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        # Without async_mode, Apprise sends on the caller's thread, and leaves no thread that the exit would wait for.
        service = apprise.Apprise.instantiate(url, asset=apprise.AppriseAsset(app_id="zbroker", async_mode=False))
    finally:
        logger.removeHandler(handler)
    return service, [record.getMessage() for record in handler.buffer]


def _misreading(url: str, host: str, warnings: Iterable[str]) -> str:
    """Returns how Apprise would take a URL for something else than was meant; empty if it would not."""
    address, _, query = url.partition("://")[2].partition("?")
    authority = address.partition("/")[0].lower()
    if re.search(r"\s", url):
        return "has a space, or is followed by text that is no URL; write a space in a URL as %20"
    if authority.count("@") > 1 and not authority.rpartition("@")[2].startswith(host.lower()):
        return "has an @ in its user or password, whose rest would be taken for the host; write it as %40"
    if re.search(r";(?![\w+:-]+=)", query):
        return "has a ; that would cut off a value; write it as %3B"
    # Beside a valid mail address, Apprise drops a word without @ without even a warning.
    recipients = ",".join(parse_qs(query).get("to", [])).split(",")
    lacks_domain = url.lower().startswith("mailto") and any(name.strip() and "@" not in name for name in recipients)
    if lacks_domain or any(_DROPPED.search(warning) for warning in warnings):
        return "has a recipient or an option that is not valid, and would be left out"
    return ""


def open_destinations(texts: Iterable[str]) -> list[Destination]:
    """Returns the destinations in texts, each of which has URLs that are separated by spaces or commas.

    Raises:
        BadUrl
    """
    urls: list[str] = []
    for text in texts:
        if _SCHEME.match(text.strip()):
            urls += parse_urls(text) or [text]  # type: ignore[no-untyped-call]
        else:
            urls.append(text)  # to be refused: Apprise would skip everything before the first URL that it knows
    return [Destination(url, number) for number, url in enumerate(dict.fromkeys(urls), 1)]


def hide_url(text: str, url: str) -> str:
    """Returns a text without any part of a URL. Which part is the secret depends on the service; it may be the host.

    >>> hide_url("POST /hook/s3cret failed for ann: 401", "json://ann:pw@example.org/hook/s3cret")
    'POST /***/*** failed for ***: 401'
    """
    address, _, query = url.partition("://")[2].partition("?")
    values = [pair.partition("=")[2] or pair for pair in query.split("&")]
    parts = {part for piece in (address, *values) for part in re.split(r"[/:@,#]", piece)}
    parts |= {unquote(part) for part in parts}
    parts |= {quote(part, safe="", errors="replace") for part in parts}
    patterns = []
    for part in sorted(parts - {""}, key=lambda part: (-len(part), part)):
        pattern = re.escape(part)
        if len(part) < 6:  # or it would be found inside ordinary words
            pattern = rf"(?<![^\W_]){pattern}(?![^\W_])"
        patterns.append(pattern)
    if not patterns:
        return text
    return re.sub("|".join(patterns), "***", text, flags=re.IGNORECASE)
