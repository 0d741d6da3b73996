topics:
  readings:
users:
  inverters: {publish: [solar/+/state], subscribe: [solar/+/limit]}
  grafana: {read: [readings, energy]}
