"""Renewed files, the end of a certificate, and how that becomes a finding."""

from __future__ import annotations

import contextlib
import os
import ssl
import sys
from datetime import UTC, datetime, timedelta

import pytest
import trustme

from zbroker.base.certificates import PATIENCE_LOOKS, Certificate, end_of
from zbroker.base.service_reports import REPORTS_VARIABLE
from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.node.services.output import Output

END = datetime(2041, 3, 4, 5, 6, 7, tzinfo=UTC)
AUTHORITY = trustme.CA().create_child_ca()


def issue(end=END):
    """Returns a chain of two certificates, and the private key."""
    issued = AUTHORITY.issue_cert("127.0.0.1", not_after=end)
    return b"".join(pem.bytes() for pem in issued.cert_chain_pems), issued.private_key_pem.bytes()


def presented_end(certificate):
    """Returns the end of the certificate that a new connection gets."""
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = trusting.wrap_bio(down, up), certificate.context.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return end_of(ssl.DER_cert_to_PEM_cert(client.getpeercert(binary_form=True)).encode())


@pytest.fixture
def files(tmp_path):
    paths = tmp_path / "cert.pem", tmp_path / "key.pem"
    for path, content in zip(paths, issue(), strict=True):
        path.write_bytes(content)
    return paths


@pytest.fixture
def certificate(files):
    return Certificate(*map(str, files))


@pytest.mark.parametrize("year", [2001, 2049, 2050, 9999])
def test_the_end_is_that_of_the_first_certificate(year):
    chain, key = issue(END.replace(year=year))
    assert end_of(key + chain) == END.replace(year=year)
    assert [end_of(text) for text in (key, chain[:200])] == [None, None]


@pytest.mark.slow
def test_a_half_written_renewal_keeps_the_former_certificate(files, certificate, caplog):
    later = END + timedelta(days=90)
    chain, key = issue(later)
    steps = [(0, b""), (0, chain[:300]), (0, chain), (1, None), (1, key[:100]), (1, key)]
    for file, content in steps:
        assert presented_end(certificate) == END
        files[file].unlink(missing_ok=True)
        if content is not None:
            files[file].write_bytes(content)
        for _ in range(3):
            certificate.look()
    assert (presented_end(certificate), certificate.problem(END)) == (later, "")
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_a_chain_is_not_taken_while_it_grows(files, certificate):
    chain, key = issue(END + timedelta(days=90))
    files[1].write_bytes(key)
    for content in (chain[: chain.rindex(b"-----BEGIN")], chain):
        files[0].write_bytes(content)
        certificate.look()
        assert presented_end(certificate) == END
    certificate.look()
    assert presented_end(certificate) > END


@pytest.mark.slow
def test_files_that_stay_unusable_are_logged_once_and_hide_no_end(files, certificate, caplog):
    files[0].write_bytes(issue(END + timedelta(days=90))[0])
    for _ in range(3 * PATIENCE_LOOKS):
        certificate.look()
    (line,) = caplog.messages
    assert line.startswith(f"the former certificate stays in use, and a restart would fail: {files[0]}")
    assert "2041-03-04 05:06 UTC, and the files that have replaced it cannot be used" in certificate.problem(END)


@pytest.mark.skipif(sys.platform == "win32", reason="it has no /dev/fd")
def test_a_private_key_may_come_from_a_pipe(files):
    reader, writer = os.pipe()
    os.write(writer, files[1].read_bytes())
    os.close(writer)
    with open(reader):
        assert presented_end(Certificate(str(files[0]), f"/dev/fd/{reader}")) == END


def test_without_a_node_the_log_has_a_reminder_each_day_from_14_days_before(certificate, caplog):
    for hours in range(-20 * 24, 24):
        certificate.tell(END + timedelta(hours=hours))
    assert [" ends on 2041-03-04 05:06 UTC" in line for line in caplog.messages] == [True] * 15 + [False]
    assert " has ended on 2041-03-04" in caplog.messages[-1]


def test_a_service_s_report_is_a_finding_until_the_next_report_or_its_end(certificate, monkeypatch, capfdbinary):
    monkeypatch.setenv(REPORTS_VARIABLE, "1")
    output = Output("pages", lambda *_, **__: pytest.fail("a report is no line of output"))

    def findings(days_left=None):
        if days_left is not None:
            certificate.tell(END - timedelta(days=days_left))
            output.feed(capfdbinary.readouterr().out, 0.0)
        return run_checks(NODE_CHECKS, NodeFacts(node="a", service_certificates={"pages": output.certificate_problem}))

    (finding,) = findings(14)
    assert finding.sentence.startswith("the certificate of the service pages on a ends on 2041-03-04 05:06 UTC")
    assert (findings(14.01), findings(1)) == ([], [finding])
    output.finish(0.0)
    assert findings() == []
