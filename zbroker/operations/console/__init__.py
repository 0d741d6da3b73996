"""The console: live web pages of a cluster, served by `zbroker console`. It is a client like any other.

============== ====================================================================
module         owns
============== ====================================================================
`server`       the process's start and end
`app`          the addresses, and the checks that every request passes
`access`       who is signed in, and with which key
`feed`         the one stream of server-sent events that an open page has
`actions`      everything that changes the cluster
`deletion`     what is lost with a topic, also for `topic delete`
`plot_line`    one line of a plot
`reading`      the fetches of searches, tails and exports
`plot_reader`  the fetches of a plot
`flow_reader`  the requests of the page "Flow", and their pace
`flow_delays`  the fetches that tell for how long a reader has been behind
`flow_facts`   what that page knows of the cluster
`flow_notify`  which groups are only helpers of loads and `zbroker notify`; pure
`apps`         the descriptions of apps and views
`present_rows` a view's rows, in pages
`client`       the connections to the cluster
`search`       which offsets a page of records needs; pure
`tail`         which new records a page gets, and how often; pure
`query`        the filter and the position in a page's address; pure
`plot`         a field over time, with its peaks, in bounded memory; pure
`dead_jobs`    a queue's dead jobs with their records
`users`        users and their clients, from what each node remembers; pure
`flow`         writers, topics and readers, with their arrows and marks; pure
`dependents`   what depends on a topic in that flow; pure
`folding`      which parts of the flow share a box; pure
`progress`     writers' rates, and where topics ended a while ago; pure
`views`        the cluster as pages get it; pure
`forms`        a record as text, JSON, MessagePack and hex; pure
============== ====================================================================

The HTTP server and the fetches are in `zbroker.gateways`, and the filter language is in `zbroker.formats`. The pages
themselves are in `static/`, as ES modules without a build step.
"""
