# expect: 4:10 found a list, expected a mapping, or the name of a file
node: node1
data: data
cluster: [cluster.yaml]
