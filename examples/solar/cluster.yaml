# Solar roofs without a database. docs/guides/telegraf-influxdb.md installs them on a server. On a laptop:
#
#     zbroker dev --mqtt --services examples/solar/cluster.yaml &
#     python examples/solar/history.py | zbroker produce readings --csv --time-field time --key-field topic
#     zbroker query "select year(day) as year, month(day) as month, round(sum(kwh)) as kwh from energy group by all order by all"

mqtt_routes:
  solar/+/state: readings
services:
  views:
    zbroker: view run --config views.yaml
  sql:
    zbroker: sql --time-zone Europe/Berlin
  notify:
    zbroker: notify --view faults --silent readings=10m
    env: {ZBROKER_NOTIFY: "syslog://"}
  backup:
    zbroker: backup backups
    schedule: "@daily"
