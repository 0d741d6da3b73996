"""Removes the bytes of erased records from one replica. `zbroker.protocol.erasures` says which records these are."""
