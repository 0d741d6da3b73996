"""The folder for what programs remember on this machine."""

import pytest

from zbroker.base.local_state import local_state_folder


def test_a_state_folder_is_private_even_if_it_was_open(tmp_path, monkeypatch):
    monkeypatch.delenv("ZBROKER_STATE_DIR", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    folder = local_state_folder("streams")
    assert folder.stat().st_mode & 0o777 == 0o700
    folder.chmod(0o755)
    assert local_state_folder("streams").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o1777, 0o1777)])
def test_a_named_folder_is_private_unless_it_is_meant_for_everybody(tmp_path, monkeypatch, before, after):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path))
    tmp_path.chmod(before)
    assert local_state_folder("views").stat().st_mode & 0o7777 == after
