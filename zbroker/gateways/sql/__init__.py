"""`zbroker sql`: answers queries in DuckDB's SQL over PostgreSQL's protocol, and changes nothing.

The server's process has the connections and the logins. Each user's queries run in a process of their own
(`database`), with that user's key. So the nodes check all rights, and a query that exhausts its process harms no other
user.

| module | has |
|---|---|
| `server` | the listening socket, the limits on connections, and the periodic work |
| `startup`, `users` | TLS, the first messages of a connection, and the logins |
| `conversation` | the flow of messages, with the prepared statements and the portals |
| `session` | a connection's transaction, settings and temporary views |
| `commands`, `copy_statement`, `settings` | the statements around a query, and what they may set; pure |
| `results` | the rows that wait for their clients |
| `databases`, `database_process` | which users have a database, and the server's end of such a process |
| `channel` | the messages between the server and a database |
| `wire`, `pg_types`, `sql_text`, `sql_error` | PostgreSQL's messages, types, tokens and error codes; pure |

Only `database` imports DuckDB and pyarrow, so a server without queries stays small.
"""
