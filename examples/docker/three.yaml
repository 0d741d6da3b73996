# Three nodes on one machine, to try a cluster out: docker compose -f examples/docker/three.yaml up
#
# Clients on this machine reach the nodes at localhost:5550, localhost:5560 and localhost:5570. Clients in containers of
# the same network reach them at node1:5550, node2:5550 and node3:5550. To keep records safe when a machine is lost, see
# docs/guides/docker.md.

x-node: &node
  build: {context: ../.., dockerfile: examples/docker/Dockerfile}
  image: zbroker
  restart: unless-stopped
  stop_grace_period: 1m
  ulimits: {nofile: 65536}
  logging: {driver: local}

services:
  node1:
    <<: *node
    ports: ["127.0.0.1:5550:5550", "127.0.0.1:5551:5551"]
    volumes: ["data1:/data"]
    configs: [{source: node1, target: /etc/zbroker/node.yaml}, {source: cluster, target: /etc/zbroker/cluster.yaml}]
  node2:
    <<: *node
    ports: ["127.0.0.1:5560:5550", "127.0.0.1:5561:5551"]
    volumes: ["data2:/data"]
    configs: [{source: node2, target: /etc/zbroker/node.yaml}, {source: cluster, target: /etc/zbroker/cluster.yaml}]
  node3:
    <<: *node
    ports: ["127.0.0.1:5570:5550", "127.0.0.1:5571:5551"]
    volumes: ["data3:/data"]
    configs: [{source: node3, target: /etc/zbroker/node.yaml}, {source: cluster, target: /etc/zbroker/cluster.yaml}]

volumes:
  data1: {}
  data2: {}
  data3: {}

configs:
  node1: {content: "{node: node1, data: /data, http: '127.0.0.1:5554', cluster: cluster.yaml}"}
  node2: {content: "{node: node2, data: /data, http: '127.0.0.1:5554', cluster: cluster.yaml}"}
  node3: {content: "{node: node3, data: /data, http: '127.0.0.1:5554', cluster: cluster.yaml}"}
  cluster:
    content: |
      name: lab
      # No keys, so the ports above are published to this machine only. For other machines, see docs/guides/docker.md.
      open: true
      nodes:
        node1: {address: node1:5550, advertised: localhost:5550}
        node2: {address: node2:5550, advertised: localhost:5560}
        node3: {address: node3:5550, advertised: localhost:5570}
      topics: {partitions: 4, replicas: 3, min_insync: 2}
