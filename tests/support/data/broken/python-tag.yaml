# expect: 2:7 found the tag 'tag:yaml.org,2002:python/object/apply:os.system'
node: !!python/object/apply:os.system ls
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
