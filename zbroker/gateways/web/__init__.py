"""HTTP for pages, scripts and small devices, served by `zbroker web`. It is a client like any other.

It is built on the server in `gateways.http`, the fetches in `gateways.reading`, and on `zbroker.formats`.

================= ====================================================================
module            owns
================= ====================================================================
`server`          the process's start and end
`connection`      the time limits of a connection, and the habits of small devices
`app`             the routes
`write_routes`    the routes that write
`request`         one request, and what it holds
`refusals`        the log of refused requests
`downloads`       large responses, in bounded memory
`origins`         which pages may ask; pure
`problems`        errors as statuses and JSON; pure
`parameters`      the query of a request
`bodies`          the bodies of requests, in bounded memory
`static`          the owner's files
`users`           whom a request acts as
`login`           one user's clients
`login_pool`      which users' clients stay open
`file_budget`     the open files of connections and clients; pure
`producer_ids`    the ids that a user's next login continues
`idempotency`     writes that are safe to repeat
`writing`         posted records
`misfits`         why a schema has refused each record
`tables`          a table's keys, with HTTP's conditions
`bookmarks`       the positions in an event's id and in a page's `next`; pure
`spans`           the records that a request wants, and their JSON; pure
`client`          the client that reads for one user
`last_values`     each key's newest record in a partition
`snapshots`       the last values of one request
`shared_keys`     last values of keys that are in several partitions; pure
`availability`    whether partitions can be read and written now
`cursors`         where a request begins and ends in a partition
`pages`           a page of records
`tails`           the newest records of a partition, which streams share
`streams`         one stream of server-sent events
`stream_response` its status, its comments and its end
================= ====================================================================

`openapi.yaml` describes the routes.
"""
