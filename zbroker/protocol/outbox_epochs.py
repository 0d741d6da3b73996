"""The producer epochs by which a partition knows an outbox.

An outbox takes a new producer id at each start, and may repeat its last batch months later. Under each id, its epochs
in each partition count up from the same random number. No other producer's epochs get that high. So a partition can
tell from the headers alone which producer id is an outbox's newest, and remembers only that id for long.
"""

FIRST_EPOCHS = range(2**30, 2**31 - 2**28)
"""The numbers from which an outbox chooses. An epoch has 31 bits, so each leaves room for 2**28 batches."""
