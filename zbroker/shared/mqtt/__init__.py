"""What nodes, tools and the MQTT server share: the rules for MQTT topics, the server's settings, and its reports."""
