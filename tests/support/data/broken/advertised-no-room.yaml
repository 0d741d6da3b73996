# expect: 7:50 found base port 65535, expected at most 65534: the port after it belongs to the node too
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: {address: 127.0.0.1:5550, advertised: "lab.example.org:65535"}
