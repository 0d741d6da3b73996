"""This package has the operators, which run the steps of a stream app: filters, aggregates, windows, joins and alarms.

They compute on many events at a time, without I/O. `base` has their interface, so begin there.

A record's way through a time window: `time_windows` asks one of the `gates` whether the record is late, and `columns`
adds it to the window's accumulators. When the watermark has passed the window, its result goes to the next operator,
and `closed_windows` keeps the accumulators in the `history`. A later record opens the window again, and `corrections`
says how the new result replaces the old result.

| step | operators | their parts |
|---|---|---|
| map, filter, key, data frames | `stateless`, `batches` | `null_keys` |
| any aggregate | `aggregation`, `combine` | `distinct_sets`, `row_ids`, `members`, `former_members`, `result_log` |
| running totals | `running` | `present_rows` |
| windows | `time_windows`, `sessions` | `panes`, `pace`, `uploads`, `blocks`, `row_history`, `future` |
| joins | `join`, `asof_join`, `table_join` | `row_history`, `paired_records`, `key_queues`, `join_tally`, `future` |
| functions with state | `process` | `key_timers`, `key_clocks` |
| alarms | `alarm_operators` | `alarm`, `alarm_backlogs`, `alarm_spans`, `key_timers` |
| `ttl=` | | `lifetimes`, `waiting_room` |
| forgetting an erased key | | `key_rows` |
"""
