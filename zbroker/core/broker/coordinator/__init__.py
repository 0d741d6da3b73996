"""State that is kept in a partition's records, and the consumer groups on it."""
