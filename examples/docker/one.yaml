# One node, for clients on this machine: docker compose -f examples/docker/one.yaml up
#
# Needs Docker Compose 2.23.1 or newer, because this file contains the node's configuration.

services:
  zbroker:
    build: {context: ../.., dockerfile: examples/docker/Dockerfile}
    image: zbroker
    ports: ["127.0.0.1:5550:5550", "127.0.0.1:5551:5551"]   # requests, and pushed records
    volumes: ["data:/data"]
    configs: [{source: node, target: /etc/zbroker/node.yaml}]
    restart: unless-stopped
    stop_grace_period: 1m                  # Docker's ten seconds may not be enough to flush everything
    ulimits: {nofile: 65536}
    logging: {driver: local}               # 100 MB at most; Docker's default never deletes anything

volumes:
  data: {}

configs:
  node:
    content: |
      node: node1
      data: /data
      http: 127.0.0.1:5554                 # for the health check
      cluster:
        name: lab
        # No keys, so the ports above are published to this machine only. For other machines, see docs/guides/docker.md.
        open: true
        nodes:
          # `zbroker` is the service above. `advertised` is the address for clients. If clients run on other machines,
          # use this machine's address, such as 192.168.1.11:5550
          node1: {address: zbroker:5550, advertised: localhost:5550}
