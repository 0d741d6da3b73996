"""`resources.yaml`: a cluster's topics, queues and users in one file.

`file` reads the file, `changes` compares it with a cluster without I/O, `key_files` finds and makes the users' keys,
and `apply` changes the cluster.
"""
