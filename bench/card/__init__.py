"""A node with many topics on a slow SD card."""
