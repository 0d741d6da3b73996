"""`python -m bench queues`: work queues beside NATS JetStream and Dramatiq on Redis."""
