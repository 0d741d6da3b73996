# expect: 6:8 found 'node1.local', expected a numeric address
node: node1
data: data
cluster: {name: lab, nodes: {node1: "127.0.0.1:5550"}}

kafka: node1.local:5554
