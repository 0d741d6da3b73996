# expect: 1:1 found an empty file, expected a mapping of keys to values
