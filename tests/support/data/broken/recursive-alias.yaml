# expect: 5:3 unknown key 'self'
node: node1
data: data
cluster: &c
  self: *c
