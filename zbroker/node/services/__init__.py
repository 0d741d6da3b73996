"""The processes of `services:` on one node. `zbroker.core.broker.services` decides where `one_of` services run.

supervisor   all services of the node: reloads, grants and the stop
lifecycle    the state machine of one service
schedule     when a scheduled service runs
service      the thread that carries out a lifecycle's decisions
process      the start of a process, and its pipe
launch       a service's command line and environment
references   the programs and modules that an entry or a script names
history      when a service counts as failing
output       its output, as lines for the log
last_runs    the scheduled runs, in the data folder
"""
