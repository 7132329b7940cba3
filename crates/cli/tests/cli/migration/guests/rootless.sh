#!/bin/sh
# Moves a process between the nodes of an ordinary user, then checkpoints it. $1 is dvs.
set -eu
dvs=$1
trap '"$dvs" node stop --all --force >/dev/null' EXIT
"$dvs" node start --count 3 >/dev/null
"$dvs" run -d --name it --nodes 3 --place home -- sh -c 'python3 state.py; exit' >/dev/null
until [ -s pid ]; do sleep 0.05; done
for node in n2 n3 n1 n2; do "$dvs" migrate it "$(cat pid)" --to $node --json >>moves; done
"$dvs" checkpoint create it saved >/dev/null
"$dvs" start --checkpoint saved it >/dev/null
touch stop
"$dvs" wait it
"$dvs" logs it
"$dvs" rm it >/dev/null
"$dvs" checkpoint rm saved >/dev/null
