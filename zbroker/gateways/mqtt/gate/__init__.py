"""Connections before they have a session: their limits, logins, and a standby's relays. Pure."""
