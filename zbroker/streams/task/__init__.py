"""Runs one task of a stream app, as coroutines that do no I/O themselves. `task` has the main loop, so begin there.

An app consists of pipelines. A pipeline is cut into stages at each `.key()`, and a stage runs as several tasks, each of
which reads its share of the input partitions.

A record takes this way through a task: `input` fetches and decodes it. `processor` takes it into a transaction, and
passes it through the `operator_tree`. `sink` encodes the results. `commit_log` stores them in one batch with the
changed state and the `progress`. Only then does `outbox` send the results to their topic.

| topic | further modules |
|---|---|
| running tasks, and their requests | `task_manager`, `scheduler`, `partition` |
| how each step behaves | `planner`, which asks `window_rules` and `update_rules` |
| edited programs and older state | `edits`, `function_marks`, `grace`, `former_windows` |
| event time | `watermarks`, `clock_names`, `idle_senders`, `key_timing`, `listening`, `backfill` |
| computing ahead of a commit | `deferred`, `pending_store` |
| between stages and pipelines | `routes`, `purge`, `placement`, `table_writers` |
| results as rows | `row_headers`, `table_rows` |
| records that fail | `causes`, `failed_records`, `rejected_keys`, `retries` |
| programs that cannot be right | `flaws` |
| warnings | `lateness`, `late_keys`, `unmatched_joins` |
| restores | `restored_inputs`, `processed_inputs` |
| erased records | `erasures`, `forgetting`, `erased_state`, `erased_results`, `withdrawals`, `former_writers` |
"""
