"""What the console, `zbroker web` and the plain port share: the HTTP server, and the fetches behind a reply.

============= ====================================================================
module        owns
============= ====================================================================
`http_server` the listening socket and TLS
`connection`  the limits of one connection
`parameters`  the numbers in a request's query; pure
`client`      fetches at any offset, and the decoding of their batches
`chunk`       the decoded result of a fetch; pure
`reading`     fetches side by side, and the thread that decodes records
`positions`   a reader's position, and gaps; pure
`spans`       records that were read; pure
`partitions`  the fetches of one partition
============= ====================================================================
"""
