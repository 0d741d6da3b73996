"""A whole plant on one box. `plant` runs it, `__main__` measures its memory and writes, and `page` publishes them."""
