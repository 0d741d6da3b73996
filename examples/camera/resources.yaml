# The lab's topics, queue and users. `zbroker dev --services` creates the topics and the queue.

topics:
  camera: {max_batch: 8MiB, retention: forever, retention_size: 10GiB}
  control: {retention: 365d}
  brightness: {retention: 365d}

queues:
  measure: {topics: [camera]}

users:
  recorder: {write: [camera, control]}
  live: {read: [camera]}
  measure: {read: [camera], group: [measure], write: [brightness]}
