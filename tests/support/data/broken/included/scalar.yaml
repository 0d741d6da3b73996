cluster.yaml
