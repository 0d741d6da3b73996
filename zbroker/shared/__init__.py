"""The rules that both nodes and clients apply: settings, rights, schemas and placement."""
