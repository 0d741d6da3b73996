# The lab's topics and users. `zbroker dev --services` creates the topics.

topics:
  readings: {retention: 365d}
  days: {retention: forever}

users:
  freezer: {write: [readings], read: [readings], group: ["once:readings:*"]}
