# expect: 4:1 not YAML: while scanning a quoted scalar
node: "node1
data: data
