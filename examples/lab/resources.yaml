# The lab's topics and users. `zbroker dev --services` creates the topics.

topics:
  readings:
  days:

users:
  freezer: {write: [readings], read: [readings], group: ["once:readings:*"]}
