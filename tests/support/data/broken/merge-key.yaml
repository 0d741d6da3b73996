# expect: 5:3 unknown key '<<'
node: node1
data: data
cluster:
  <<: {name: lab}
  nodes: {node1: "127.0.0.1:5550"}
