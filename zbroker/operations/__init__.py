"""Tools for whoever runs a cluster: deploying it, watching it, and being told of trouble."""
