# expect: 4:1 unknown key 'clutser', did you mean 'cluster'?
node: node1
data: data
clutser: {}
