# expect: 5:1 not YAML: expected a single document
node: a
data: b
cluster: c
---
node: b
