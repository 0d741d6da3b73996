"""`python -m bench streams`: zbroker's stream processing beside Quix Streams, Bytewax, Faust and Kafka Streams."""
