"""Sets aside the messages that a sink refuses, and finds them again for `--retry`."""
