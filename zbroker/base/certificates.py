"""Keeps a running server's TLS certificate up to date, and warns before the certificate expires.

Certificates are renewed every few months, and a restart for that would disconnect all clients. So a thread reads the
files every second, and new connections get the new certificate. If the new files cannot be used, the former certificate
stays in use. The warning goes to the node that runs the server, which makes a finding of it, or else to the log.

The MQTT server, the Kafka gateway, `zbroker web`, `zbroker sql` and the console all get their TLS context here.
"""

from __future__ import annotations

import base64
import contextlib
import logging
import os
import re
import ssl
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from zbroker.base.service_reports import REPORTS_VARIABLE, encode_certificate_report
from zbroker.base.tls import server_context
from zbroker.errors import ConfigError

LOOK_S = 1.0
PATIENCE_LOOKS = 30
"""After so many failed attempts to load changed files, a warning is logged. A renewal writes two files in turn."""
NOTICE = timedelta(days=14)
"""How long before a certificate's end the warnings begin."""
LOG_REMINDER = timedelta(days=1)
NODE_REMINDER = timedelta(minutes=1)
"""How often the report to the node is repeated, since a report is lost if the pipe is full."""
_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]+)")
_VERSION_TAG = 0xA0
_UTC_TIME_TAG = 0x17

logger = logging.getLogger("zbroker.tls")


class Certificate:
    """The certificate that new connections get. The constructor has the arguments and errors of `server_context`.

    Attributes:
        context: has the last files that could be used.
    """

    def __init__(self, cert: str, key: str, *, rsa_key_exchange: bool = False) -> None:
        self._cert = cert
        self._key = key
        self._rsa_key_exchange = rsa_key_exchange
        self._seen = self._read()
        self._failures = 0
        self._warned = ""
        self._warned_at = datetime.min.replace(tzinfo=UTC)
        self._load()

    def look(self) -> None:
        """Takes changed files once they are the same as at the last look, since half a chain may load too."""
        before = self._seen
        self._seen = self._read()
        if self._seen != before:
            self._failures = 0
        elif self._seen != self._loaded:
            self._renew()

    def problem(self, now: datetime) -> str:
        """Returns a clause if the certificate ends soon, such as `ends on 2027-01-05 10:00 UTC`; else an empty text."""
        if self._end is None or self._end - now > NOTICE:
            return ""
        clause = f"{'ends' if now <= self._end else 'has ended'} on {self._end:%Y-%m-%d %H:%M} UTC"
        if self._failures >= PATIENCE_LOOKS:
            clause += ", and the files that have replaced it cannot be used (see the log)"
        return clause

    def tell(self, now: datetime) -> None:
        """Tells a new `problem` to the node that runs this process, or else to the log. Repeats it now and then."""
        problem = self.problem(now)
        has_node = bool(os.environ.get(REPORTS_VARIABLE))
        if problem == self._warned and abs(now - self._warned_at) < (NODE_REMINDER if has_node else LOG_REMINDER):
            return
        self._warned = problem
        self._warned_at = now
        if has_node:
            with contextlib.suppress(OSError):
                os.write(1, encode_certificate_report(problem))
        elif problem:
            sentence = f"the certificate {self._cert} {problem}; replace its files, which needs no restart"
            logger.warning("%s", sentence, extra={"event": "certificate_ending"})

    def _read(self) -> list[bytes]:
        """Returns the contents of the files. A pipe is left out, since it can be read only once."""
        try:
            return [Path(file).read_bytes() for file in (self._cert, self._key) if os.path.isfile(file)]
        except OSError:
            return []

    def _load(self) -> None:
        context = server_context(self._cert, self._key, rsa_key_exchange=self._rsa_key_exchange)
        assert context is not None
        self.context = context
        self._loaded = self._seen
        self._end = end_of(b"".join(self._seen))

    def _renew(self) -> None:
        try:
            self._load()
        except ConfigError as error:
            self._failures += 1
            if self._failures == PATIENCE_LOOKS:
                sentence = f"the former certificate stays in use, and a restart would fail: {error.message}"
                logger.warning("%s", sentence, extra={"event": "certificate_unusable"})
        else:
            self._failures = 0
            logger.info("new connections get the renewed %s", self._cert, extra={"event": "certificate_renewed"})


class _RenewingContext(ssl.SSLContext):
    """Gives each connection the present certificate. asyncio keeps one context for as long as it listens."""

    certificate: Certificate

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.certificate.context.wrap_bio(*arguments, **options)


def renewing_context(cert: str, key: str, *, rsa_key_exchange: bool = False) -> ssl.SSLContext | None:
    """Returns a context for asyncio that follows its files until the process ends. Otherwise like `server_context`."""
    if not cert:
        return None
    context = _RenewingContext(ssl.PROTOCOL_TLS_SERVER)
    context.certificate = Certificate(cert, key, rsa_key_exchange=rsa_key_exchange)
    # The files may be on a share that hangs.
    threading.Thread(target=_follow, args=(context.certificate,), name="zbroker-certificate", daemon=True).start()
    return context


def _follow(certificate: Certificate) -> None:
    while True:
        certificate.tell(datetime.now(UTC))
        time.sleep(LOOK_S)
        certificate.look()


def end_of(pem: bytes) -> datetime | None:
    """Returns when the first certificate in a file ends; None if that cannot be read.

    Python's `ssl` tells this only of a peer that it has verified. The layout is in section 4.1 of RFC 5280.
    """
    if (found := _PEM.search(pem)) is None:
        return None
    try:
        whole = _elements(base64.b64decode(found[1]))[0][1]
        fields = [content for tag, content in _elements(_elements(whole)[0][1]) if tag != _VERSION_TAG]
        _serial, _algorithm, _issuer, validity, *_ = fields
        _, (tag, text) = _elements(validity)
        if tag == _UTC_TIME_TAG:
            text = (b"20" if text < b"50" else b"19") + text
        return datetime.strptime(text.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
    except (IndexError, ValueError):
        return None


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Returns the tag and the content of each element in a row of DER."""
    elements = []
    while der:
        start, size = 2, der[1]
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        elements.append((der[0], der[start : start + size]))
        der = der[start + size :]
    return elements
