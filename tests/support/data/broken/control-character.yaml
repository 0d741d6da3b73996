# expect: 3:9 found the control character U+0007, expected text
node: node1
data: data
