# expect: 5:9 found 'my lab', expected a name of up to 63 letters
node: node1
data: data
cluster:
  name: my lab
  nodes: {node1: "127.0.0.1:5550"}
