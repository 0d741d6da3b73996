# expect: 2:1 found 'node1', expected a node's configuration
node1
