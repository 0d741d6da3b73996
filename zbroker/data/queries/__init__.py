"""Runs SQL in DuckDB over a topic's archive and its log.

A query is parsed, its topics' records are located as Parquet files, each topic becomes a view over those files, and the
SQL is rewritten and bound. `session` drives these steps for `zbroker query`. Views and the SQL port use the same
modules over their own copies of the topics, so all three give the same answers.

| module | has |
|---|---|
| `query`, `session` | a query's steps, from its text to its result and its notes |
| `statement`, `expressions`, `scope`, `joins` | what the SQL names, and which records it asks for |
| `few_rows`, `row_order` | the few records that answer `limit 5`; the order in which `last(x)` gets records |
| `instants`, `needed_columns` | whether a time depends on the zone; whether a period has the query's columns |
| `topic_table`, `log_parts` | a topic's archive and its log as one table; the log's parts from `data.columns` |
| `table_contents`, `stored_fields` | what is known about that table, and which columns it has |
| `outdated_files` | archived records, decoded again with the topic's present schema |
| `views` | how DuckDB reads those files |
| `catalog`, `zone_names` | the names of the views, `_number`, and the time zone |
| `column_types` | binds a query to its topics' fields, and has the notes about misleading SQL |
| `sent_values` | rewrites a query by the rule for untidy JSON |
| `idioms` | PostgreSQL's idioms in that rewriting |
| `replaced_rows`, `parts_column` | the newest version of each row, and the column `_frames` |
| `basis`, `left_out`, `record_notes` | what a query has read; the records that it leaves out; notes about them |
| `hidden_erasures` | the filter for erased rows that an archive's files still have |
| `names`, `sql_errors` | the topics and columns that a query names; DuckDB's errors, with the column and a hint |
| `pasted` | what SQL brings along from an e-mail or another database |
| `view_columns` | the SQL types that the columns of a view's topic keep |
| `json_rows` | a result's rows as JSON |
| `frames` | a consumer's records as a DataFrame, without SQL |
"""
