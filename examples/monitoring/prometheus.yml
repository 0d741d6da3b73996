# Prometheus for a cluster of three. Each node's file needs `http: 0.0.0.0:5554`, or its own address.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The rules and the dashboard take a job for a cluster. Its name must begin with "zbroker".
  - job_name: zbroker
    static_configs:
      - targets: ["192.168.1.11:5554", "192.168.1.12:5554", "192.168.1.13:5554"]

# Alerts show on Prometheus's own page. An Alertmanager sends them on:
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["localhost:9093"]
