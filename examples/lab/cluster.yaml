# A lab with one computer. To try it:  zbroker dev --services cluster.yaml

name: lab
key: cluster.key
nodes:
  bench: 192.168.1.20:5550

services:
  # Stands in for the freezer's logger, which writes to a file. Remove it in a real lab.
  freezer-logger:
    command: [python3, loggers.py, --live]
    key: cluster.key
    nodes: [bench]

  # Follows that file: every five seconds, it stores the new rows. For once a minute, write "* * * * *".
  freezer:
    command:
      - sh
      - -c
      - zbroker produce readings --csv --once logs/freezer.csv --record-key freezer --time-field time < logs/freezer.csv
    key: keys/freezer.key
    nodes: [bench]
    schedule: "*/5 * * * * *"
