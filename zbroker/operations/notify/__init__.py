"""`zbroker notify`: tells people about findings, the rows of views, silent devices and alarm records.

A *copy* is one running process of the command. Several copies may run on different machines, so that a failed machine
is reported too. A *URL* names a place for messages, such as a mail address or a chat, in the syntax of the library
Apprise.

An alarm's way: `alarm_topics` (may it be read), `alarm_groups` (in which group), `alarm_starts` (from where),
`alarm_reader` (reads, and commits what is delivered), `messages` (waits as text), and then a delivery.

A problem's way: `run` (asks the cluster), `view_reader` and `view_rows` (which rows exist), or `readers` and `silence`
(which keys have stopped); `problems` and `reporting_nodes` (what is wrong now), `tracker` (what a URL has yet to hear),
`reports` (the text), and then a delivery.

A delivery: `sender` (a thread for each URL), `pacing` (when), `splitting` (how much) and `destination` (Apprise).
`plugins` loads Apprise's services, `shared_ledger` has what the command's copies share, and `context` the settings.
"""
