# expect: 2:10 found the byte 0xe4, expected UTF-8
node: n√§r‰
