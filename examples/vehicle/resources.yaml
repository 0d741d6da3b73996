# The example's topics, for `zbroker apply`. A topic without `retention` keeps its records for ever.

topics:
  vehicles: {partitions: 4, retention: 90d}
  vehicle-minutes:
  vehicle-alarms:
  vehicles-rejected: {retention: 90d}
