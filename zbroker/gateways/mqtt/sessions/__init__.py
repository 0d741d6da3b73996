"""The memory of the active server: sessions, subscriptions, retained messages and wills. Pure."""
