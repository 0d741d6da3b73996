"""Answers the HTTP request with which a WebSocket begins, and decides which pages may connect.

A browser lets any page open a WebSocket to any server in the visitor's LAN. It only tells the server the origin.

So a foreign page could otherwise publish and subscribe through its visitor's browser. A request with an `Origin` header
is accepted only if the setting `websocket_origins` lists that origin, or if the origin is the very IP address and port
to which the client has connected. A request without the header comes from no browser, and is not checked.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection
from http import HTTPStatus

from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Request
from wsproto.utilities import RemoteProtocolError

from zbroker.base.origins import parse_origin
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal

BEGINNING = b"GET "
REQUEST_MAX = 16 << 10
_END = re.compile(rb"\n\r?\n")
_PORT = re.compile(r":[0-9]+$")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_SUBPROTOCOLS = ("mqtt", "mqttv3.1")
"""Clients of MQTT 3.1 ask for the second."""


class HttpRefusal(Refusal):
    """A refused request. The client gets `response` instead of a CONNACK."""

    def __init__(self, reason: Reason, sentence: str) -> None:
        super().__init__(reason, sentence)
        status = HTTPStatus.FORBIDDEN if reason is Reason.NOT_AUTHORIZED else HTTPStatus.BAD_REQUEST
        body = f"This MQTT server refuses the client: {sentence}\n".encode()
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\n"
            "Connection: close\r\n"
            f"Content-Length: {len(body)}\r\n"
            "Content-Type: text/plain; charset=utf-8\r\n"
            "Sec-WebSocket-Version: 13\r\n\r\n"
        )
        self.response = head.encode() + body


def request_size(data: bytearray) -> int:
    """Returns the size of the request with which some bytes begin; 0 if it is not complete. Raises `HttpRefusal`."""
    if found := _END.search(data, 0, REQUEST_MAX):
        return found.end()
    if len(data) >= REQUEST_MAX:
        raise HttpRefusal(Reason.TOO_LARGE, f"its HTTP request has more than {REQUEST_MAX:,} bytes")
    return 0


def accept(data: bytes, origins: Collection[str], ports: Collection[int]) -> bytes:
    """Returns the response that accepts a complete request. `ports` are the server's own. Raises `HttpRefusal`."""
    handshake = WSConnection(ConnectionType.SERVER)
    try:
        handshake.receive_data(data)
    except (RemoteProtocolError, UnicodeError) as error:
        sentence = f"its HTTP request does not open a WebSocket ({shown(str(error).encode())})"
        raise HttpRefusal(Reason.MALFORMED, sentence) from None
    request = next(handshake.events())
    assert isinstance(request, Request)
    for name, value in request.extra_headers:
        if name == b"origin" and not _is_own(value, request.host, ports):
            _check_origin(value, origins)
    subprotocol = next((name for name in _SUBPROTOCOLS if name in request.subprotocols), None)
    if request.subprotocols and subprotocol is None:
        raise HttpRefusal(Reason.MALFORMED, "its WebSocket does not offer the subprotocol mqtt")
    return handshake.send(AcceptConnection(subprotocol=subprotocol))


def _is_own(origin: bytes, host: str, ports: Collection[int]) -> bool:
    """Returns whether an origin is the IP address and the port that the client has connected to, also behind NAT."""
    scheme, _, address = origin.decode(errors="replace").partition("://")
    if scheme not in _DEFAULT_PORTS or address != host or not _is_numeric(host):
        return False
    # A proxy may have dropped the port from `Host`. The default port then belongs to some other web server.
    return _PORT.search(host) is not None or _DEFAULT_PORTS[scheme] in ports


def _check_origin(value: bytes, origins: Collection[str]) -> None:
    try:
        origin = parse_origin(value.decode(errors="replace"))
    except ValueError:
        advice = "serve the page by HTTP, and add its origin to `websocket_origins`"
    else:
        if origin in origins:
            return
        advice = "if that page or program is yours, add the origin to `websocket_origins`"
    raise HttpRefusal(Reason.NOT_AUTHORIZED, f"its WebSocket has the origin {shown(value)}; {advice}")


def _is_numeric(host: str) -> bool:
    """Returns whether a `Host` header has an IP address. The owner of a name could point it at this server.

    >>> [_is_numeric(host) for host in ("10.0.0.1:1883", "10.0.0.1", "[::1]:1883", "::1:1883", "hmi.example:1883")]
    [True, True, True, True, False]
    """
    try:
        ipaddress.ip_address(_PORT.sub("", host).strip("[]"))
    except ValueError:
        return False
    return True
