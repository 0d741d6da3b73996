# expect: 2:10 not YAML: found an escape that is not a character
node: "\U99999999"
