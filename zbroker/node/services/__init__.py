"""The processes of `services:` on one node. `zbroker.broker.services` decides where `one_of` services run.

supervisor   all services of the node: reloads, grants and the stop
service      one service and its thread
launch       a service's command line and environment
history      when a service counts as failing
output       its output, as lines for the log
last_runs    the scheduled runs, in the data folder
"""
