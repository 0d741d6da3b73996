# expect: included/setting.yaml 4:14 retention: found 'soon', expected a duration
node: node1
data: data
cluster: included/setting.yaml
