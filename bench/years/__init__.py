"""What years of history cost queries, views and the SQL port. `command` runs it."""
