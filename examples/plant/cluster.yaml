# A small factory: sensors publish over MQTT, every reading reaches a database, and a hot oven opens a ticket.
#
# On a laptop:        zbroker dev --mqtt --services examples/plant/cluster.yaml
# On three machines:  see docs/guides/plant.md

name: plant
key: cluster.key
nodes:
  hall: 192.168.1.11:5550
  store: 192.168.1.12:5550
  office: 192.168.1.13:5550

# The nodes' MQTT servers store the ovens' readings in the topic readings. A state such as plant/oven-1/status does not
# match, and goes to the topic mqtt.
mqtt_routes:
  plant/+: readings

services:
  # Stands in for the ovens. Remove it in a real plant.
  simulator:
    command: [python3, simulator.py, localhost, "1883"]
    key: cluster.key
    nodes: [hall]

  # One copy in the cluster, which moves when its machine fails.
  # SQLite is for the laptop. On several machines, write sql:postgresql://USER@HOST/plant and put PGPASSWORD into an
  # env_file, so that each node reaches the same database.
  archive:
    zbroker: bridge topic:readings sql:sqlite:///plant.db --table readings --group archive
    key: keys/archive.key

  # The copies share the work.
  ovens:
    zbroker: app run ovens.py --wait-for-cluster
    key: keys/ovens.key
    nodes: all

  tickets:
    zbroker: work alarms --queue tickets --wait-for-cluster -- python3 ticket.py
    key: keys/tickets.key

  # On every node, so that a copy is left to call for help. syslog:// is for the laptop; see docs/guides/notify.md for mail
  # and phones, and put a URL that has a password into an env_file.
  notify:
    zbroker: notify --silent readings=10m --remind 8h
    key: cluster.key
    env: {ZBROKER_NOTIFY: "syslog://"}
    nodes: all

  # For scripts and pages on that machine: curl 'localhost:5580/topics/averages/records?last=3'
  # docs/guides/web-access.md says how to log in to a cluster with keys, and how to serve other machines.
  web:
    zbroker: web --listen 127.0.0.1:5580
    key: keys/web.key
    nodes: [office]

  nightly:
    zbroker: backup backups
    key: cluster.key
    nodes: [office]
    schedule: "0 2 * * *"

  # The console for everybody in the plant. It needs a certificate.
  # console:
  #   zbroker: console --listen 0.0.0.0:5540 --tls-cert console.pem --tls-key console-tls.key
  #   key: keys/console.key
  #   nodes: [office]
