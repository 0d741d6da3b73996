"""What a node and the gateway for Kafka's clients both need. The gateway itself is `gateways.kafka`, a client."""
