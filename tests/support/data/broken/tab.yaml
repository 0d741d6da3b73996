# expect: 3:1 not YAML: while scanning for the next token
cluster:
	name: lab
