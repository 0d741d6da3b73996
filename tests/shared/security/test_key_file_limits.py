"""Anybody can send a shared console a "key file"."""

import pytest
import yaml

from zbroker.errors import ConfigError
from zbroker.shared.security.keys import TOKENS_MAX, KeyPair, cluster_key, parse_key


@pytest.mark.parametrize("text", ["[" * 1500, "{" * 1500, "[" + "a," * 2000, "- " * 2000], ids=lambda text: text[:2])
def test_no_more_tokens_are_scanned_than_a_key_file_can_have(monkeypatch, text):
    scanned, fetch = [], yaml.scanner.Scanner.fetch_more_tokens
    monkeypatch.setattr(yaml.scanner.Scanner, "fetch_more_tokens", lambda scanner: scanned.append(1) or fetch(scanner))
    with pytest.raises(ConfigError, match="not a key file"):
        parse_key(text.encode())
    assert 0 < len(scanned) <= TOKENS_MAX


def test_the_largest_key_file_is_read_also_with_a_list_of_servers(tmp_path):
    key = cluster_key(tmp_path / "cluster.key", next=KeyPair(), previous=KeyPair())
    key.write()
    fields = yaml.safe_load(key.path.read_text()) | {"servers": [f"node{number}:5550" for number in range(30)]}
    assert parse_key(yaml.safe_dump(fields).encode()).cluster == key.cluster
