"""`python -m bench wide`: each feature at two sizes, beside a peer or a floor."""
