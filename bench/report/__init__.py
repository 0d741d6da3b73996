"""Results as people read them: a table for the terminal, and the docs' figures and chart."""
