"""Consumer groups: which member reads which partitions, and how far each group has come.

A coordinator's decision turns a request into records of the internal topic `__groups`. Only applying these records
changes the groups' state. So after a fail-over, the new coordinator gets the same state by replaying them.

==================== ===================================================================================================
module               what it has
==================== ===================================================================================================
`records`            the records of the internal topic: one a group, one a member, one an offset
`state`              what those records make: groups, members, offsets
`topic_catalog`      the topics as a coordinator sees them, and what a subscription matches
`assignment`         which member is to have which partition: `sticky`, `range`
`sessions`           what only the present coordinator knows of members: when they were heard, what they were told
`rebalance`          from the present owners to a new target, without a moment at which a partition has two
`target_assignments` when a new target is made, and how members are brought to it
`coordinator`        the decisions: joins, heartbeats, leaves, ends of sessions
`coordinator_result` what is decided: records, and the answers that depend on them
`doubted_members`    which members are removed after a crash of all nodes
`validation`         bounds of what is asked
`offsets`            the decisions about committed offsets
`expiry`             when an unused group expires, and what is remembered of it
`pending_offsets`    the decisions about offsets in transactions
`description`        the answers that list and describe groups
`classic`            groups whose members use Kafka's classic protocol through a gateway
`changes`            which groups a backup has to read again
`lowest_offsets`     how far groups have read, so that compaction keeps their tombstones
`lagging_copies`     which bridges, views and apps have not followed an erasure
`abandoned_groups`   the warning about a group whose last member has fallen silent
`stopped_apps`       which stream apps have ended by accident
==================== ===================================================================================================
"""
