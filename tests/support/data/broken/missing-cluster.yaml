# expect: 2:1 the key 'cluster' is missing
node: node1
data: data
