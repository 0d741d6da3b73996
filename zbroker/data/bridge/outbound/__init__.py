"""The way out of topics: the reader that feeds a sink, its group, and the positions from which it goes on."""
