"""One process of an app: `worker` runs the tasks that its `membership` assigns, and `host` does their I/O."""
