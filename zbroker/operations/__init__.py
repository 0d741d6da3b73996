"""Tools for whoever runs a cluster: `deploy` installs it, `console` shows it, and `notify` reports its trouble.

No tool imports another. They may import `consequences`, `data`, `gateways`, `streams` and the layers below those, but
not `core` or `node`. The exception is `deploy`, which checks the nodes' files.
"""
