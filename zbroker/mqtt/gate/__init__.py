"""Connections before they have a session: strangers, logins, and a standby's relays. Pure."""
