"""The HTTP server of `zbroker web` and the console.

============ ====================================================================
module       owns
============ ====================================================================
`server`     uvicorn's settings and TLS
`connection` the limits of one connection
`parameters` the numbers in a request's query; pure
============ ====================================================================

It knows no route and no topic. It imports only the layers below `gateways`, and no other part of `gateways`.
"""
