# expect: 4:10 found 'nowhere.yaml', expected a mapping, or a file: there is no file
node: node1
data: data
cluster: nowhere.yaml
