"""The data folder, its files, and the threads that work on them."""
