# expect: 8:23 retention: found '7', which has no unit; expected a duration such as
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {retention: 7}
