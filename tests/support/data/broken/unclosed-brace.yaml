# expect: 4:1 not YAML: while parsing a flow mapping
node: node1
cluster: {name: lab, nodes: {node1: "a:1"}
