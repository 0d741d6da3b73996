"""The sink `topic:`, which copies topics, as a rule to another cluster. `sink` is the entry point."""
