"""A gateway for Kafka's clients: a Kafka broker to them, and a client to the cluster. See docs/guides/kafka.md."""
