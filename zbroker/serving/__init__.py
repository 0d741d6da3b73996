"""What the console and `zbroker web` share."""
