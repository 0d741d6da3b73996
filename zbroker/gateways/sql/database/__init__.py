"""One user's database: a process that has the user's key, copies of the topics that were queried, and DuckDB.

| module | has |
|---|---|
| `__main__`, `runner`, `job` | the process, a thread for each question, and the limits on time and memory |
| `answers` | a question's steps, and the choice between the topics and the catalog |
| `connections` | DuckDB's connections, which serve again if a statement has left nothing on them |
| `guard` | the check that a statement only reads topics |
| `topic_query` | a query over the copies, bound by the code of `zbroker query` |
| `plans`, `unbound` | how a query was rewritten, for its later calls, and a result that needs no binding |
| `one_key` | the queries that take one key's rows from memory |
| `copies`, `keeper` | how far each copy reaches, and the one thread that changes the copies |
| `headroom` | the memory for those changes |
| `rights` | the topics that the user may read |
| `catalog`, `topic_columns` | the answers about tables and columns, and the columns of `*` |
| `session_functions` | `current_user` and its like |
| `parameters`, `rows`, `copy_rows` | PostgreSQL's values as constants, and a result's values as PostgreSQL's |
"""
