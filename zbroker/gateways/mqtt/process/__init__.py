"""The server as a process: real sockets, TLS, threads and signals, on one event loop. It decides nothing."""
