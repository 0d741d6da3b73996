"""How anything is measured: turns, warm-up, load generators, checks, results. Imports nothing, for peers' Pythons."""
