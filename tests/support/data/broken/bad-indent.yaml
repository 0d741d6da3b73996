# expect: 4:10 not YAML: mapping values are not allowed here
node: node1
data: data
  cluster: x
