name: lab
nodes: {node1: "127.0.0.1:5550"}
vote: [node1]
