"""Runs one process of a stream app, called a worker. Several workers of the same app share its tasks.

`startup` makes the `worker`, which checks the program against the app's `registry`. It then runs the tasks that its
`membership` in the app's consumer group assigns to it. Tasks do no I/O, so `host` does that for them, and
`sqlite_store` keeps the local copies of their state.
"""
