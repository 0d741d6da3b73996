# expect: 3:5 not YAML: mapping values are not allowed here
node:node1
data: data
