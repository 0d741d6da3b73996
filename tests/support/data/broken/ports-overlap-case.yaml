# expect: 9:12 found base port 5552, expected one at least 4 away
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: Node.local:5550
    node2: other.local:5550
    node3: node.LOCAL:5552
