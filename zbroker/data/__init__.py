"""Tools that copy, archive and query the records of topics. Each tool is a client of the cluster.

Each row imports only the rows below it, and `formats`, `client`, `shared`, `protocol` and `base`.

    views            queries that stay up to date
    bridge  queries  copies to and from other systems; SQL over topics
    archive          topics as folders of Parquet files
"""
