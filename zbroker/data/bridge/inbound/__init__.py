"""The way into topics: the interface of sources, and the writer that stores their messages."""
