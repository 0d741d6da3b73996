# expect: 3:7 not YAML: found undefined alias
node: node1
data: *where
