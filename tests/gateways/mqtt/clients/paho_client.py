"""Publishes the lines of its input with paho, and prints the payloads that it gets.

python paho_client.py HOST:PORT NAME PASSWORD VERSION
"""

import sys

import paho.mqtt.client as mqtt

address, name, password, version = sys.argv[1:]
host, port = address.split(":")

if version == "5":
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, protocol=mqtt.MQTTv5)
    properties = mqtt.Properties(mqtt.PacketTypes.CONNECT)
    properties.SessionExpiryInterval = 3600
    session = {"clean_start": False, "properties": properties}
else:
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False)
    session = {}


@client.connect_callback()
def subscribe_in_a_new_session(client, userdata, flags, reason, properties):
    if not reason.is_failure and not flags.session_present:
        client.subscribe("plant/#", qos=1)


@client.message_callback()
def show(client, userdata, message):
    print(message.payload.decode(), flush=True)


client.username_pw_set(name, password)
client.connect(host, int(port), **session)
client.loop_start()
for line in sys.stdin:
    client.publish(f"plant/{name}", line.strip(), qos=1)
