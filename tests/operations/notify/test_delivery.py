"""The command line and Apprise, with a real SMTP server and a webhook, but without a cluster."""

from __future__ import annotations

from unittest.mock import Mock

import apprise
import pytest
from click.testing import CliRunner
from support.inboxes import SECRET, MailServer, Webhook

from zbroker.cli.root import cli
from zbroker.operations.notify.destination import Destination, hide_url, open_destinations
from zbroker.operations.notify.heartbeat import get
from zbroker.operations.notify.messages import Message
from zbroker.operations.notify.splitting import NotDelivered, Refused


def notify(*words, urls=""):
    return CliRunner().invoke(cli, ["notify", *words], env={"ZBROKER_NOTIFY": urls})


@pytest.mark.slow
def test_a_test_reaches_every_url_of_the_variable():
    with MailServer() as mail, Webhook() as webhook:
        result = notify("--test", urls=f"{mail.url} {webhook.url}")
    assert result.exit_code == 0, result.stderr
    assert [message.title for message in mail.messages + webhook.messages] == 2 * ["zbroker: test"]


@pytest.mark.slow
def test_a_test_says_why_a_url_has_failed_without_its_secrets():
    with MailServer() as mail, Webhook() as refusing, Webhook() as webhook:
        refusing.status = 403
        result = notify("--test", mail.url.replace(SECRET, f"old-{SECRET}"), refusing.url, webhook.url)
    assert result.exit_code == 1
    first, second, third = result.stderr.splitlines()
    assert "URL 1 (mailto) has not taken" in first
    assert "Authentication credentials invalid" in first
    assert "403" in second
    assert third == "zbroker: URL 3 (json) has taken the message"
    assert SECRET not in result.output


@pytest.mark.slow
def test_markup_stays_text_in_a_mail():
    with MailServer() as mail:
        Destination(f"{mail.url}&format=html", 1).send(Message("title", "warning", ["<script>&"]))
    assert "&lt;script&gt;&amp;" in mail.mails[0].get_body(("html",)).get_content()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "set ZBROKER_NOTIFY"),
        (SECRET, "URL 1 to begin with a service"),
        (f"nosuch://{SECRET}", "URL 1 (nosuch) is wrong"),
        (f"https://127.0.0.1/{SECRET}", "write json://"),
        (f"--silent json://127.0.0.1/{SECRET}", "found a URL"),
        (f"--heartbeat ftp://127.0.0.1/{SECRET}", "expected a URL such as"),
        ("--silent readings", "such as readings=10m"),
        ("--silent a=1m --silent a=2m", "names a topic twice"),
        ("--topic alarms", "--topic and --group need each other"),
        ("--after soon", "expected seconds"),
    ],
)
def test_wrong_arguments_are_refused_without_their_secrets(words, said):
    result = notify(*words.split())
    assert result.exit_code == 2
    assert said in result.stderr
    assert SECRET not in result.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f"json://ada:a@{SECRET}@127.0.0.1", "write it as %40"),
        (f"mailto://127.0.0.1?user=ada&pass=a;{SECRET}&from=plant@plant.test", "write it as %3B"),
        ("mailto://127.0.0.1?from=plant@plant.test&to=ada@plant.test,bob", "is left out"),
        ("mailto://127.0.0.1?from=plant@plant.test&to=ada@plant.test&TO=bob@plant.test", "an option twice"),
        ("mailto://127.0.0.1?from=plant@plant.test&cc=ada@plant.test,bob@müller.test", "is left out"),
        (f"mailto:/{SECRET},json://127.0.0.1", "URL 1 to begin with a service"),
        (f"json://127.0.0.1/hook mailto:/{SECRET}", "text that is no URL"),
        ("mailto://127.0.0.1/bob@?from=plant@plant.test&to=ada@plant.test", "is left out"),
    ],
)
def test_a_url_that_apprise_would_misread_fails_the_test(text, said):
    result = notify("--test", text)
    assert result.exit_code == 2
    assert said in result.stderr
    assert SECRET not in result.output
    assert "uRL" not in result.output


@pytest.mark.slow
def test_an_address_with_an_apostrophe_is_a_flaw_only_if_apprise_cuts_it():
    """Apprise cuts it before version 2.5."""
    url = "mailto://127.0.0.1?from=plant@plant.test&to=o'brien@plant.test"
    ((_, understood),) = apprise.Apprise.instantiate(url).targets
    assert ("left out or changed" in Destination(url, 1).flaw) == (understood != "o'brien@plant.test")


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["json", "xml", "form", "ntfy", "mmost", "gotify"])
def test_only_a_redirect_that_keeps_the_message_is_followed(scheme, monkeypatch):
    def request(_session, *_, allow_redirects, **__):
        return Mock(status_code=200 if allow_redirects else status, content=b"<html>", headers={})

    monkeypatch.setattr("requests.Session.request", request)
    url = f"{scheme}://127.0.0.1:1/token"
    message = Message("title", "info", ["text"])
    destination = Destination(url, 1)
    status = 308
    destination.send(message)
    status = 302
    with pytest.raises(NotDelivered, match="redirect=yes"):
        destination.send(message)
    Destination(f"{url}?redirect=yes", 1).send(message)


@pytest.mark.slow
@pytest.mark.parametrize(
    "to", ["Ada+oven@Plant.test,bob@plant.test", "Ada%20King<ada@plant.test>", "Ada:ada@plant.test"]
)
def test_ordinary_recipients_are_accepted(to):
    assert not open_destinations([f"mailto://127.0.0.1?from=plant@plant.test&to={to}"])[0].flaw


@pytest.mark.slow
@pytest.mark.parametrize(("status", "failure"), [(400, Refused), (413, Refused), (429, NotDelivered)])
def test_a_refusal_of_the_message_is_told_apart_from_other_failures(status, failure):
    with Webhook() as webhook:
        webhook.status = status
        with pytest.raises(NotDelivered) as caught:
            Destination(webhook.url, 1).send(Message("title", "info", ["text"]))
    assert caught.type is failure


@pytest.mark.slow
@pytest.mark.parametrize("url", ["mmost://127.0.0.1/token", "rocket://web/token@127.0.0.1"])
def test_a_key_calls_nobody_and_makes_no_link_in_a_chat(url, monkeypatch):
    request = Mock(return_value=Mock(status_code=200, content=b"{}", headers={}))
    monkeypatch.setattr("requests.Session.request", request)
    Destination(url, 1).send(Message("title", "warning", ["oven @all <!channel> [a](b)"]))
    sent = request.call_args.kwargs["data"]
    assert "oven" in sent
    assert not [markup for markup in ("@all", "<!channel", "[a](b)") if markup in sent]


def test_a_secret_is_hidden_in_any_place_and_encoding():
    url = "service://host-t0ken/x?pass=p%40ss+word&to=ada"
    assert hide_url("HOST-T0KEN refused p@ss+word and p%40ss%2Bword", url) == "*** refused *** and ***"


def test_a_heartbeat_that_fails_says_why_without_its_url():
    with Webhook() as webhook:
        url = f"http://{webhook.address}/{SECRET}"
        assert get(url, 60) == ""
        webhook.status = 404
        assert get(url, 60) == "the server answered with status 404"
    assert get(url, 60) == "ConnectionError"
