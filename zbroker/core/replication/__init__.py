"""Keeps the replicas of a log equal: what a leader sends, what a follower takes, and what counts as committed.

Unlike in Kafka, the leader pushes batches to its followers, which acknowledge them. One protocol serves the metadata
log, whose leader is elected and where a majority commits, and all other partitions, whose leaders are appointed and
where the in-sync replicas commit. The code is pure: messages, completions and the time come in, and messages go out
through callbacks. `docs/internals/replication.md` has the rules with their reasons.

- `replica` switches a log between the roles of leader and follower.
- `leader` sends batches, takes the answers, and moves the high watermark, which `high_watermark` computes.
- `follower_progress` is what a leader knows of one follower.
- `follower_link` shares the connections to one node among all partitions.
- `follower` appends what continues its log, and says how far it has got.
- `repairs` compares the damage of replicas.
"""
