"""Delivers the messages of `zbroker notify` to one URL, through the library Apprise.

The URL names a *service*, here a mail server, a chat or a webhook. It has secrets, so no part of it but the scheme is
shown, and its parts are masked in Apprise's errors.

An alarm must not be lost unnoticed, so this module makes up for what Apprise lets pass. It refuses a URL that Apprise
would misread, and reports a recipient that Apprise drops. For some services, it takes a redirect that drops the message
for a failure. It also keeps a record's text from acting as markup, or as a mention of somebody in a chat.
"""

from __future__ import annotations

import hashlib
import json
import logging
import logging.handlers
import re
import sys
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote, unquote

import apprise
from apprise.conversion import text_to_markdown
from apprise.utils.parse import parse_urls

from zbroker.operations.notify.messages import Message
from zbroker.operations.notify.plugins import load_plugin
from zbroker.operations.notify.splitting import NotDelivered, Refused

BYTES_MAX = 30_000
NTFY_BYTES_MAX = 4000
NTFY_JSON_MAX = 7600
"""By default, ntfy takes under 4,096 bytes of text in 8,192 bytes of JSON. Apprise escapes all but ASCII there."""
_REFUSAL = re.compile(r"error=(400|413|414|422|431)(\d\d)?\b|^\(55[024], ")
"""How Apprise logs HTTP's and SMTP's answers to a wrong size or content. ntfy adds two digits to the status."""
_WITHOUT_MENTIONS = re.compile(r"(json|xml|form|mailto|ntfy|mqtt|r?syslog)s?")
_MENTION = re.compile(r"@|<(?=!)")
_ALWAYS_MARKDOWN = ("NotifyMattermost", "NotifyDiscord", "NotifyGuilded")
"""Services that render Markdown in what Apprise sends as text."""
_POSTING = re.compile(r"(json|xml|form|ntfy|mmost|gotify)s?")
"""Services that take a message in a request's body, and often run behind a proxy."""
_REDIRECT_WITH_BODY = re.compile(r"error=30[78]\b")
_REDIRECT_WITHOUT_BODY = re.compile(r"error=30[123]\b")
"""The request that follows has no body, so a login page would seem to have taken the message."""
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


class Destination:
    """One URL.

    Attributes:
        name: for people, such as `URL 2 (mailto)`.
        id: the same for equal URLs. It is stored in the cluster, so it is slow to guess a password from.
        flaw: a sentence about a part of the URL that has no effect, or empty. The rest of the URL is still used.

    Raises:
        BadUrl
    """

    def __init__(self, url: str, number: int) -> None:
        scheme = _SCHEME.match(url)
        if scheme is None:
            raise BadUrl(f"expected URL {number} to begin with a service, such as mailtos://, ntfys:// or json://")
        self.name = f"URL {number} ({scheme[1]})"
        load_plugin(scheme[1].lower())
        service, warnings = _instantiate(url)
        if service is None:
            advice = "compare it with Apprise's documentation"
            if scheme[1].lower() in ("http", "https"):
                advice = "for a webhook, write json:// or jsons:// instead"
            raise BadUrl(f"the service or the form of {self.name} is wrong: {advice}")
        if mistake := _misreading(url, service):
            raise BadUrl(f"the text of {self.name} {mistake}")
        omission = _omission(url, service, warnings)
        self.flaw = f"the text of {self.name} {omission}" if omission else ""
        if service.overflow_mode == apprise.OverflowMode.UPSTREAM:
            service.overflow_mode = apprise.OverflowMode.SPLIT  # a service would refuse a long message for ever
        self.id = hashlib.pbkdf2_hmac("sha256", url.encode(errors="replace"), b"zbroker notify", 20_000).hex()[:12]
        self._url = url
        self._service = service
        self._plugin = type(service).__name__
        self._has_mentions = not _WITHOUT_MENTIONS.fullmatch(scheme[1].lower())
        self._checks_redirects = bool(_POSTING.fullmatch(scheme[1].lower()))
        if re.search(r"[?&;](redirect=|method=get)", url, re.IGNORECASE):
            self._checks_redirects = False
        self._apprise = apprise.Apprise(service)

    def fits(self, message: Message) -> bool:
        """Returns whether a message is within the service's known limits, which it takes to be in bytes."""
        text = f"{message.title}\r\n{self._as_text(message.body)}"
        size = len(text.encode(errors="replace"))
        if self._plugin == "NotifyNtfy":
            return size <= NTFY_BYTES_MAX and len(json.dumps(text)) <= NTFY_JSON_MAX
        if 0 < self._service.body_max_line_count <= text.count("\n"):
            return False  # Apprise would drop the other lines
        return size <= min(self._service.body_maxlen, BYTES_MAX)

    def _as_text(self, body: str) -> str:
        """Returns a body in which the service finds no markup, where Apprise does not see to that."""
        body = self._without_mentions(body)
        if self._plugin == "NotifyZulip":
            return f"~~~\n{body}\n~~~"
        if self._plugin in _ALWAYS_MARKDOWN and self._service.resolve_format("text") == apprise.NotifyFormat.TEXT:
            return str(text_to_markdown(body))  # type: ignore[no-untyped-call]
        return body

    def _without_mentions(self, text: str) -> str:
        if not self._has_mentions:
            return text
        return _MENTION.sub("\\g<0>\N{ZERO WIDTH SPACE}", text)

    def send(self, message: Message) -> None:
        """Returns once the service has taken a message.

        Raises:
            NotDelivered
        """
        if not self._checks_redirects:
            self._notify(message)
            return
        self._service.redirects = False
        try:
            self._notify(message)
        except NotDelivered as reason:
            if _REDIRECT_WITHOUT_BODY.search(str(reason)):
                raise NotDelivered(
                    "the server redirects the request, which drops the message; use the final address, or add the "
                    "option redirect=yes if the server takes the message before it redirects"
                ) from None
            if not _REDIRECT_WITH_BODY.search(str(reason)):
                raise
            self._service.redirects = True
            self._notify(message)

    def _notify(self, message: Message) -> None:
        result = self._apprise.notify(
            self._as_text(message.body),
            self._without_mentions(message.title),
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
        failure = Refused if any(_REFUSAL.search(reason) for reason in reasons) else NotDelivered
        raise failure(hide_url(": ".join(dict.fromkeys(reasons)), self._url) or "Apprise gives no reason")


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


def _misreading(url: str, service: apprise.NotifyBase) -> str:
    """Returns how Apprise would take a URL for something else than was meant; empty if it would not."""
    address, _, query = url.partition("://")[2].partition("?")
    host = service.host or ""
    authority = address.partition("/")[0].lower()
    if re.search(r"\s", url):
        return "has a space, or is followed by text that is no URL; write a space in a URL as %20"
    if authority.count("@") > 1 and not authority.rpartition("@")[2].startswith(host.lower()):
        return "has an @ in its user or password, whose rest would be taken for the host; write it as %40"
    if re.search(r";(?![\w+:-]+=)", query):
        return "has a ; that would cut off a value; write it as %3B"
    return ""


def _omission(url: str, service: apprise.NotifyBase, warnings: Iterable[str]) -> str:
    """Returns which part of a URL Apprise leaves out or changes; empty if it uses the whole URL."""
    address, _, query = url.partition("://")[2].partition("?")
    pairs = [pair.partition("=") for pair in re.split("[&;]", query) if pair]
    options = {unquote(name).lower(): value for name, _, value in pairs}
    if len(options) < len(pairs):
        return "has an option twice, and only the last counts; separate several recipients with commas"
    if any(_DROPPED.search(warning) for warning in warnings):
        return "has a recipient or an option that is not valid, and is left out"
    if type(service).__name__ == "NotifyEmail":
        lists = [*address.split("/")[1:], *(options.get(name, "") for name in ("to", "cc", "bcc"))]
        if not _has_recipients(service, unquote(",".join(lists))):
            return (
                "has a recipient that is left out or changed; write each as NAME@DOMAIN, with a domain in its "
                "ASCII form (xn--), and use an alias for a name with an apostrophe or an accent"
            )
    return ""


def _has_recipients(mail: Any, written: str) -> bool:
    """Returns whether Apprise has understood each mail address as written. It drops or cuts some without a warning."""
    understood = {address.lower() for address in (*(address for _, address in mail.targets), *mail.cc, *mail.bcc)}
    without_names = re.sub(r'"[^"@]*"', "", written.lower())
    for recipient in without_names.split(","):
        addresses = {word for word in re.split(r'[\s<>:;"]', recipient) if "@" in word}
        if recipient.strip() and not (addresses and addresses <= understood):
            return False
    return True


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
