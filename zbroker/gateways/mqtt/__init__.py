"""The MQTT server: a client of the cluster in a child process of each node. One server is active, and the others relay.

A message's way: `gate/gate` lets its client in, and `sessions/connection` reads it. `sessions/publishing` makes it a
record, which `store/writer` commits. `store/follower` hands the record to `sessions/delivering`, which finds its
subscribers in `sessions/tree`. `sessions/sending` sends it to each, and then the publisher gets its acknowledgement.

Everything but `process/` is pure, and also runs in the simulator.

A number such as [MQTT-4.7.2-1] is a rule of the specification of MQTT 5. MQTT 3.1.1 numbers many rules differently.

========================= ================================================================================
module                    owns
========================= ================================================================================
`server`                  the roles: waiting for topics, standing by, being active, and the end
`takeover`                the steps from being chosen to being active
`active`                  the active server's connections, its regular work, and its stop
`status`                  what `zbroker mqtt status` shows
`messages`                a message as a record, and a record as a message
`snapshot`                the keys and values of the table `_mqtt`
`interfaces`              what the pure server asks of the world
`limits`                  the numbers of all limits
`holdings`                who holds how much of a shared limit, and who may have more
`tasks`, `clock`          coroutines without an event loop; time without the server's own pauses
`events`, `cache`         the log and the counters; a dict of bounded size
`wire/`                   packets: `fields`, `properties`, `decoding`, `encoding`, `reasons`
`gate/gate`               whether a new connection is served, relayed, held or refused
`gate/arrival`            a new connection's first bytes
`gate/upgrade`            the HTTP request that opens a WebSocket, and which pages may connect
`gate/websocket`          MQTT's bytes in frames
`gate/unauthenticated`    the limits of connections that have not logged in
`gate/logins`             the user of a CONNECT
`gate/relays`             a standby's connections to the active server
`gate/lines`, `nodes`     what a standby tells the active server, and who may say so
`sessions/parts`          how the modules below are put together
`sessions/connection`     the packets of one accepted client, and its keep-alive
`sessions/stale`          connections that have waited while their clients went on; `history` knows what they missed
`sessions/intake`         the memory of large packets that are still arriving
`sessions/link`           the order of the packets to one client
`sessions/session`        a session and a shared subscription, with their `backlog`
`sessions/presence`       when a session begins and ends
`sessions/admission`      the limits of connections and saved sessions; `census` has their holders
`sessions/twins`          two devices with one client id
`sessions/crowding`       the limits that are nearly reached, for the node's finding
`sessions/forgetting`     `zbroker mqtt forget`, and the sessions of removed users
`sessions/erasing`        the copies of erased records, in memory and in the table
`sessions/publishing`     from PUBLISH to a record, and from its commit to the acknowledgement
`sessions/denials`        forbidden messages; `store/forbidden` writes them
`sessions/subscriptions`  SUBSCRIBE and UNSUBSCRIBE; `tree` matches them
`sessions/delivering`     who gets a record at once, and who later
`sessions/loading`        reading the log for a backlog
`sessions/sending`        one message to one client, with the steps of its QoS
`sessions/retained`       retained messages; `owners` has their holders
`sessions/listing`        the retained messages of new subscriptions, in steps
`sessions/wills`          when a will is published
`sessions/standby`        whether a standby was alive when a relayed connection ended
`sessions/accounts`       rights and rates
`sessions/changes`        which sessions are saved, and which packets wait for that
`sessions/saving`         from memory to the snapshot; `restoring` is the way back
`store/directory`         topics, nodes and users
`store/membership`        the group that chooses the active server
`store/table`             a standby's copy of the table, and the claim
`store/saver`             when each key of the table is written
`store/log`               all routed partitions; `routing` has present and former routes
`store/origins`           who has sent the messages that are not committed yet
`store/writer`            the batches of one partition, and the fence
`store/follower`          the records of one partition, each once; `resumption` checks a saved position
`store/order`             how far a follower may go, so that each client's messages keep their order
`store/requests`          retries; `reading` has fetches and their gaps
`process/`                the I/O: `main`, `host`, `sockets`, `tls`
========================= ================================================================================
"""
