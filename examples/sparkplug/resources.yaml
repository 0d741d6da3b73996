# The example's topics, for `zbroker apply`. Make sparkplug.desc first, as the README shows.

topics:
  sparkplug:
    # A birth and its data have different keys. Only one partition keeps them in order.
    partitions: 1
    schema: sparkplug.desc
    schema_encoding: protobuf
    schema_message: sparkplug.Payload
  metrics:
  sparkplug-rejected:
