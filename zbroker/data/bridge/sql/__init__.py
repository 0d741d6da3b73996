"""The sink `sql:`, which writes records as the rows of a table. `sink` is the entry point."""
