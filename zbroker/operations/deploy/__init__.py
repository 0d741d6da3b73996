"""`zbroker cluster deploy`: makes the machines of a cluster match one folder.

`folder` and `package` read what is wanted, and `survey` reads what the machines have. `plan` decides without I/O.
`rollout` carries the plan out, and `watch` judges the result. `provision` applies `resources`, and `trial` says
how long changed apps are watched. Only `remote` runs on the machines, through `ssh`.
"""
