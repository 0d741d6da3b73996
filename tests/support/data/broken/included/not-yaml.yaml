name: lab
nodes: {a: ]}
