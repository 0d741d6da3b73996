"""`zbroker notify`: tells people about findings, silent devices and alarm records.

Pure: `problems` (what is wrong now), `witnesses` (whether a missing finding has ended), `silence` (which keys have
stopped), `tracker` (what a URL has yet to hear), `messages` and `reports` (the texts), `splitting` (how much goes into
a message) and `pacing` (when to send). With I/O: `readers`, `alarm_reader`, `alarm_groups` and `alarm_starts` (topics),
`shared_ledger` (what the copies of the command share), `destination` (Apprise), `sender` (a thread for each URL),
`heartbeat` and `run`. `context` has the settings.
"""
