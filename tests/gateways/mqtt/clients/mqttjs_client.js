// Publishes the lines of its input with MQTT.js, and prints the payloads that it gets.
//
//   node mqttjs_client.js HOST:PORT,HOST:PORT NAME PASSWORD
import { createInterface } from "node:readline";
import mqtt from "mqtt";

const [addresses, name, password] = process.argv.slice(2);
const servers = addresses.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});

const client = mqtt.connect({
  servers,
  protocol: "mqtt",
  protocolVersion: 5,
  clientId: name,
  username: name,
  password,
  clean: false,
  properties: { sessionExpiryInterval: 3600 },
});
client.on("error", (error) => console.error(error.message));
client.on("message", (topic, payload) => console.log(payload.toString()));
client.subscribe("plant/#", { qos: 2 });

for await (const line of createInterface({ input: process.stdin })) {
  client.publish(`plant/${name}`, line, { qos: 2 });
}
