"""Chooses the type that each column has in one query. The entry is `binding.Binder`.

Stored columns never change, and the user's SQL is never rewritten. A topic's view converts its columns instead.
These rules decide how, in this order:

1. A field that the schema declares has that type (`corrections`).
2. Two spellings of a field, such as `Temp` and `temp`, are one column unless they come together (`named_fields`).
3. An object or a list is a STRUCT, a MAP or a LIST if the query looks inside it, and otherwise JSON text
   (`field_types`, `nested_types`).
4. A *mixed* field, whose values have several kinds, gets the type that suits its uses: its numbers for a calculation,
   and all its values for grouping and joining (`mixed_types`). DuckDB's plan shows the uses (`plan_uses`). If the
   keys that the query selects never send the usual kind, their own kind takes its place (`senders`).
5. Whole numbers, unsigned numbers and Protobuf's times get exact types, unless the answer would then differ from that
   of a released version (`exact_types`, `column_uses`).
6. A column without any value has nulls, if the query is valid only with that column (`null_columns`).

| module | also has |
|---|---|
| `fields` | a field at any depth, and the SQL that converts its JSON |
| `survey` | what a topic's values are like, as far as a query has asked |
| `other_values` | the values that the chosen types cannot hold |
| `pitfalls` | notes about SQL that is valid with these types, but probably not what its author meant |
"""
