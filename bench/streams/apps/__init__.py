"""The jobs of `bench.streams.workload`, a program for each engine.

The arguments are `JOB VARIANT SERVERS INPUT NAME FOLDER`. The name is that of the app and of its output topic, and the
folder is for its state. A program runs until it is killed.
"""
