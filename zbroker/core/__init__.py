"""What a node decides: its logs, their replication, the cluster's metadata, and the coordinators.

Nothing here touches a socket, a file, a clock or a thread. `node` does that, and so does the simulator in its own way.

Each row imports only the rows below it, and the layers `shared`, `protocol` and `base`. Clients do not import `core`.

    broker                                  one node's decisions, which join all the other parts
    groups  metadata  queues  transactions  the state that nodes replicate
    replication                             the leader and the followers of one log
    log                                     one partition's log
    admin_reserve                           the administrators' part of each limit
"""
