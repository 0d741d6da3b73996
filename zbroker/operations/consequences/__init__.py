"""What a change does to records and programs. The command line, `apply` and the console all ask here before they act.

`settings` is for a topic's new settings, `losses` is its pure part, and `groups` is for deleting a group. `jobs` has
the jobs that queues lose, `final_views` the views whose rows are the only copy, and `copies` the readers that an
erasure reaches. What depends on a deleted topic follows from the flow, so that is in
`zbroker.operations.console.deletion`.
"""
