"""The plain port: five text requests for any ZeroMQ binding. It is a client of the cluster, on one event loop.

========== ==========================================================
module     owns
========== ==========================================================
`server`   the process's start and end, and its regular work
`listener` the socket, and the limits of its connections
`answers`  when a request is answered, and which results are kept
`requests` what the frames of a request mean; pure
`replies`  the frames of replies; pure
`tokens`   tickets and cursors; pure
`users`    who may connect, and each user's client
`client`   one user's requests to the cluster, and that user's topics
`writing`  `ticket` and `produce`
`appends`  batches, and the combining of one turn's writes
`reading`  `consume`, `fetch` and `leave`
`reads`    the fetches and records that one user's readers share
`members`  a cursor as a member of a group
========== ==========================================================
"""
