"""The cluster's side of `services:`: which node runs a `one_of` service, and what is wrong with services."""
