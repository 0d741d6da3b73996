"""Topics as folders of Parquet files, and SQL over those files and the live topic. docs/history.md has the format.

| module | has |
|---|---|
| `locations`, `store`, `s3_store` | folders and buckets, with one conditional write |
| `columns`, `conversion` | a topic's columns and their types; records as Arrow tables |
| `files`, `file_writer`, `seal` | the names, footers, encodings and checksums of the files |
| `archive` | a topic's files, and how bridges add a file without overlapping |
| `continuation`, `log_reader` | where the log continues the files, and its records from there |
| `coverage`, `gaps`, `basis` | which offsets are missing and why; what an answer rests on |
| `topic_table`, `live_partition`, `live_files`, `views` | a topic's files and live records as one table |
| `checked_files`, `periods` | how DuckDB reads a folder, and which files it needs |
| `catalog`, `corrections` | the names of a query's views, their corrected types, and `_number` |
| `expressions`, `pitfalls` | single expressions of a query, and notes about misleading SQL |
| `query`, `session`, `statement`, `zone_names` | DuckDB over such tables |

The bridges to and from an archive are `zbroker.bridge.parquet.sink` and `zbroker.bridge.parquet.source`.
"""
