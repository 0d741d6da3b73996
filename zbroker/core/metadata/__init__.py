"""The cluster's metadata: a Raft log that the voters keep, the state that its records make, and the controller.

- `records` defines the records of the metadata log, and `state` applies them to the `ClusterState`.
- `quorum` keeps the log. `raft/` has its parts: the election, the voters and the snapshots.
- `controller/` has the controller's decisions, which become new records: topics, leaders, reassignments, voters.
- `health/` finds problems of the cluster.
"""
