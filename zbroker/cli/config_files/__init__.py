"""What commands do with YAML files: those of bridges, of services and of resources."""
