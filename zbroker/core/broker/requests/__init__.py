"""Requests of clients: rights, checks and answers."""
