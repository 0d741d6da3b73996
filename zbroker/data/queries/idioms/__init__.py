"""Translates PostgreSQL's idioms for DuckDB. Each gives PostgreSQL's answer, or an error that says what to write.

Users and tools such as Grafana write PostgreSQL's SQL, which DuckDB partly lacks and partly reads differently. The
rewriter of `sent_values` calls these modules, so queries, views and the SQL port agree.

| module | has |
|---|---|
| `forms` | the idioms that a syntax tree shows by itself, such as `like` with a backslash |
| `functions` | the functions and casts that need their operands' types, such as `date_bin` |
| `time_formats`, `number_formats` | the patterns of `to_char`, `to_timestamp` and `to_date` |
| `refusals` | what is refused, and what to write instead |
| `short_names` | PostgreSQL's names for columns without an alias |
| `conditions` | a condition of `where` in DuckDB's own SQL, which then limits the records that are read |
"""
