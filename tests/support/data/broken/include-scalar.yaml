# expect: included/scalar.yaml 1:1 found 'cluster.yaml', expected a cluster
node: node1
data: data
cluster: included/scalar.yaml
