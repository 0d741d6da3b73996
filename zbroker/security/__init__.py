"""Keys and rights, as nodes and clients both know them. `docs/security.md` is the guide."""
