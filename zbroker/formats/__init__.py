"""How values, times and files are read and written."""
