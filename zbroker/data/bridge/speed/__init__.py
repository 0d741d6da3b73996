"""`--speed`: replays the records of all partitions in the order and at the pace of their timestamps."""
