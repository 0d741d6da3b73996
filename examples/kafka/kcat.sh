#!/bin/sh
# Writes two records with kcat and reads them in a group.
#
#     zbroker topic create greetings
#     sh kcat.sh localhost:9092
set -e

printf 'en:hello\nde:hallo\n' | kcat -b "$1" -P -t greetings -K : -H source=kcat -z gzip
kcat -b "$1" -G readers -X auto.offset.reset=earliest -e -q -f '%o %k %s %h\n' greetings
