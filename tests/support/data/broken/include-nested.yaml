# expect: included/nested.yaml 1:1 found the key 'cluster', expected what stands under 'cluster' itself
node: node1
data: data
cluster: included/nested.yaml
