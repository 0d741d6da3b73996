"""Gives a query's fields their SQL types, and binds the query by the rule for untidy JSON. See `binding.Binder`.

This package connects the stored columns with the rewriter in `sent_values`. Stored columns never change. A column and
its entry in `_misfits` together have every value that was sent.

| module | has |
|---|---|
| `topic_fields` | a topic's fields for the rewriter: native if they are tidy, and else as they were sent |
| `corrections` | the types that a schema declares, and `_number` |
| `null_columns` | the fields that have no value yet |
| `members` | the members that a query names and no record has |
| `other_values` | the values that an operation leaves out |
| `state_digest` | the key under which the SQL port caches a rewritten query |
| `pitfalls` | notes about times in SQL that is valid, but probably not what its author meant |
"""
