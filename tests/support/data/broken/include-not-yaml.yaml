# expect: included/not-yaml.yaml 2:12 not YAML: while parsing a flow node, expected the node content, but found ']'
node: node1
data: data
cluster: included/not-yaml.yaml
