# expect: 4:10 found '', expected a mapping, or the name of a file
node: node1
data: data
cluster: ""
