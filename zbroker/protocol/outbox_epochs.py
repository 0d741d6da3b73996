"""Defines the range of producer epochs by which a partition recognizes the batches of an outbox.

An outbox may send its last batch again months later, and the partition must still detect the duplicate. But an outbox
takes a new producer id at each start, and a partition cannot remember all those ids for that long.

So each outbox chooses one random number from `FIRST_EPOCHS`, and keeps it unless its file is copied or moved to other
hardware. Under each of its ids, its epochs in each partition count up from that number. No other producer's epochs get
that high. A partition can thus tell from the batches' headers alone which ids belong to the same outbox, and remembers
only the newest of them for long.
"""

FIRST_EPOCHS = range(2**30, 2**31 - 2**28)
"""The numbers from which an outbox chooses. An epoch has 31 bits, so each leaves room for 2**28 batches."""
