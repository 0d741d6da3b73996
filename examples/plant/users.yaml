# A user for each service, with only the rights that it needs. `zbroker user apply` removes users that are not listed.
sensors: {write: [readings]}
archive: {read: [readings], group: [archive]}
ovens: {app: [ovens], read: [readings], write: [averages, alarms, rejected]}
tickets: {read: [alarms], group: [tickets]}
web: {}
