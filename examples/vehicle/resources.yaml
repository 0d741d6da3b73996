# The example's topics, for `zbroker apply`. A topic without `retention` deletes its records after 7 days.

topics:
  vehicles: {partitions: 4, retention: 90d}
  vehicle-minutes: {retention: 365d}
  vehicle-alarms:
  vehicles-rejected: {retention: 90d}
