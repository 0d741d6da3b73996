"""Keys and rights, as nodes and clients both know them. `docs/guides/security.md` is the guide."""
