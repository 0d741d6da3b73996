# expect: 2:1 found a list, expected a node's configuration
- node: node1
