"""Tools that copy, archive and query the records of topics."""
