# The plant's topics, queues and users. `zbroker cluster deploy` applies this file before it starts the services.
# `zbroker dev --services` applies its topics and queues.

topics:
  readings: {retention: 30d}
  averages:
  alarms:
  rejected: {retention: 30d}

queues:
  tickets: {topics: [alarms]}

# A user for each service, with only the rights that it needs. Users that are not listed are removed.
users:
  sensors: {publish: [plant/#]}   # the ovens log in with its password
  archive:
    read: [readings, zbroker.refused.archive]
    group: [archive]
    write: [zbroker.refused.archive]
    manage: [zbroker.refused.archive]
  ovens: {app: [ovens], read: [readings], write: [averages, alarms, rejected]}
  tickets: {read: [alarms], group: [tickets]}
  web: {}
