# expect: 4:1 key 'node' is given twice, first in line 2
node: node1
data: data
node: node2
