#!/bin/sh
# Loads the rooms' files. Run it as often as you like: each row is stored once.
set -e
for file in logs/room*.csv; do
    room=$(basename "$file" .csv)
    zbroker produce readings --csv --once "$file" --record-key "$room" \
        --time-field time --time-zone Europe/Berlin < "$file"
done
