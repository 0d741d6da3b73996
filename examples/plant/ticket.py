"""Handles one alarm for `zbroker work`. A real plant would call its ticket system here."""

import json
import os
import sys

alarm = json.load(sys.stdin)
print(f"ticket: {os.environ['ZBROKER_JOB_KEY']} is {alarm['alarm']} at {alarm['celsius']} °C")
