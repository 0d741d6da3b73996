"""How `zbroker console` gives its link to a browser."""

import contextlib
import queue

from support.patience import PATIENCE

from zbroker.cli.commands.console import _open_browser


def test_the_browser_gets_a_private_file_and_not_the_link(tmp_path, monkeypatch):
    link, opened = "http://127.0.0.1:5540/#token=secret", queue.Queue()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("zbroker.cli.commands.console.has_desktop", lambda: True)
    monkeypatch.setattr("webbrowser.open", opened.put)
    with contextlib.ExitStack() as cleanup:
        _open_browser(link, cleanup)
        (page,) = tmp_path.iterdir()
        assert opened.get(timeout=PATIENCE) == page.as_uri()
        assert page.stat().st_mode & 0o777 == 0o600
        assert f"url={link}" in page.read_text()
    assert not page.exists()
