"""The coordinators of groups, queues and transactions, whose state is kept in the records of internal topics."""
