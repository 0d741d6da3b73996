"""Keeps the log's records as Parquet files in the state folder, so that all SQL readers convert a record only once.

The files are a cache: any of them may be deleted or damaged at any time. An archive's files are never touched here.

| module | has |
|---|---|
| `partition_files` | one reader's parts of a partition: finding, checking, converting and merging them |
| `chains` | which offsets are missing, and which parts are merged |
| `summary` | what a part says about its records |
| `pieces` | records as Arrow tables with their summaries |
| `parts` | a run of records as Parquet, in a file or in memory, and the file system through which DuckDB reads it |
| `writing` | pieces as parts |
| `key_rows` | single keys' rows of parts, cached in memory for the SQL port |
| `snapshots` | the newest values of a view's topic, which is compacted and has no parts |
| `folder` | where a reader writes, links and shares its parts |
| `cleaning` | what the cluster says about the folder's topics |
| `union`, `quoting` | the SQL that shows parts with different columns as one table |

`zbroker.shared.column_files` has the files' names and removes files, because a node does that too, without pyarrow.
"""
