"""Reads partitions at any offset for the gateways and the console, and reports the gaps.

============ ====================================================================
module       owns
============ ====================================================================
`client`     fetches at any offset, and the decoding of their batches
`chunk`      the decoded result of a fetch; pure
`reading`    fetches side by side, and the thread that decodes records
`positions`  a reader's position, and gaps; pure
`spans`      records that were read; pure
`partitions` the fetches of one partition
`ranges`     which `from` and `until` are refused; pure
`tables`     copies of tables, and the bound on their memory
============ ====================================================================

It imports only the layers below `gateways`, and no other part of `gateways`.
"""
