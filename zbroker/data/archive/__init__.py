"""Topics as folders of Parquet files. docs/reference/history.md has the format.

| module | has |
|---|---|
| `locations`, `store`, `s3_store` | folders and buckets, with one conditional write |
| `columns`, `conversion`, `traits` | a topic's columns and their types; records as Arrow tables; untidy fields |
| `files`, `file_writer`, `seal` | the names, footers, encodings and checksums of the files |
| `checked_files` | the file system through which DuckDB reads files with their checksums |
| `folders` | a topic's files, and how bridges add a file without overlapping |
| `continuation`, `log_reader`, `live_partition` | where the log continues the files, and its records from there |
| `coverage`, `gaps` | which offsets are missing and why, and which periods that concerns |
| `erased_rows`, `later_erasures` | which rows are erased; the check that a reader knows all erasures |
| `void_rows` | which rows a view's archive loses after an erasure of the view's input |
| `deleted_topics` | which files belong to a deleted topic with the same name |

The bridges to and from an archive are `zbroker.data.bridge.parquet.sink` and `zbroker.data.bridge.parquet.source`.
"""
