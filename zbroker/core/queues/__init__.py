"""Decides which worker of a work queue gets which job. This package uses no socket, file or clock.

A queue turns each record of its topics into a *job*. One node is the queue's *coordinator*. It *leases* each job to a
worker, which acknowledges it or reports a failure. A failed job is tried again later, and is *dead* after its last
attempt. The coordinator stores its state in the internal topic `__queues`, from which another node can take over.

The state lists what is unfinished, never what is acknowledged. For each partition a *cursor* says how far its records
were looked at. A job before the cursor is leased to a worker, or is set aside in a *page*, or else is finished.

============= ========================================================================================================
`records`     what is stored in `__queues`, and how it is replayed
`ledger`      what all parts of a queue share: the time, counts, timers, and what is to be written
`pace`        how long jobs take, and how long they have waited for a worker
`jobs`        the cursor, pages, leases and keys of one partition
`discards`    waiting jobs that the cursor is to pass over
`copies`      the records of jobs that retention may pass
`erased`      jobs whose records are erased
`chunks`      records that were read from a leader
`reader`      which reads are made, and what follows if a log has lost records
`copier`      when a record is copied, and what an erasure does to copies
`revocations` which tasks of Celery are revoked
`revoker`     finds their jobs, and removes revocations without a job
`dispatch`    which jobs a request gets
`workers`     leases and outcomes
`coordinator` one queue: loads it, and lets the parts above act in turn
`operations`  describes a queue, and lists, redrives, discards and restores jobs
`purges`      drops all waiting and delayed jobs
============= ========================================================================================================
"""
