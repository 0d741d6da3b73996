"""Real servers on loopback for `zbroker notify`: a webhook and an SMTP server."""

from __future__ import annotations

import email
import email.policy
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from zbroker.testing.nodes import free_ports

SECRET = "s3cret-t0ken"


class Received(NamedTuple):
    title: str
    body: str


class Webhook:
    """Answers with `status`, once `is_open` is set. `messages` are those that it has taken."""

    def __init__(self):
        self.messages = []
        self.gets = []
        self.refused = 0
        self.status = 200
        self.is_open = threading.Event()
        self.is_open.set()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.webhook = self
        self.address = f"127.0.0.1:{self._server.server_port}"
        self.url = f"json://{self.address}/{SECRET}"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.05,)).start()
        return self

    def __exit__(self, *_):
        self.is_open.set()
        self._server.shutdown()
        self._server.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        webhook = self.server.webhook
        payload = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        webhook.is_open.wait()
        status = webhook.status
        if status == 200:
            webhook.messages.append(Received(payload["title"], payload["message"]))
        else:
            webhook.refused += 1
        self._answer(status)

    def do_GET(self):
        self.server.webhook.gets.append(self.path)
        self._answer(self.server.webhook.status)

    def _answer(self, status):
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class MailServer:
    """Takes mail from a user whose password is `SECRET`. `mails` are the parsed mails."""

    def __init__(self):
        self.mails = []
        port = free_ports(1)
        self.url = f"mailto://plant:{SECRET}@127.0.0.1:{port}?from=plant@plant.test&to=ada@plant.test"
        self._controller = Controller(
            self,
            hostname="127.0.0.1",
            port=port,
            server_hostname="plant.test",
            ready_timeout=60,
            authenticator=self._authenticate,
            auth_require_tls=False,
        )

    @staticmethod
    def _authenticate(_server, _session, _envelope, _mechanism, login):
        return AuthResult(success=login.password == SECRET.encode(), handled=False)

    async def handle_DATA(self, _server, _session, envelope):
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"

    @property
    def messages(self):
        return [Received(mail["Subject"], mail.get_body(("plain",)).get_content()) for mail in self.mails]

    def __enter__(self):
        self._controller.start()
        return self

    def __exit__(self, *_):
        self._controller.stop()
