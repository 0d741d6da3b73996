# expect: included/unknown-key.yaml 3:1 unknown key 'vote', did you mean 'voters'?
node: node1
data: data
cluster: included/unknown-key.yaml
