"""`python -m bench mqtt`: zbroker's MQTT server beside Mosquitto and NATS."""
