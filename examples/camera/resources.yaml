# The lab's topics, queue and users. `zbroker dev --services` creates the topics and the queue.

topics:
  camera: {max_batch: 8MiB, retention_size: 10GiB}
  control:
  brightness:

queues:
  measure: {topics: [camera]}

users:
  recorder: {write: [camera, control]}
  live: {read: [camera]}
  measure: {read: [camera], group: [measure], write: [brightness]}
