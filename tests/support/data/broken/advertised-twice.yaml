# expect: 8:22 found that node2 is advertised at 127.0.0.1:5551, expected two ports of its own
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: {address: "node1:5550", advertised: "localhost:5550"}
    node2: {address: "node2:5550", advertised: "127.0.0.1:5551"}
