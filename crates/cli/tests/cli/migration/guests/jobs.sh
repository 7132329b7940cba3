#!/usr/bin/env bash
# Two background pipelines count while the script itself keeps starting programs.
set -euo pipefail

count() {
    local number=0
    until [ -e stop ]; do
        echo $((++number))
        sleep 0.05
    done
}

jobs=()
for _ in 1 2; do
    count | cat | awk '$1 != NR { exit 1 }' &
    jobs+=($!)
done
echo $$ >pid
until [ -e stop ]; do
    [ "$(echo word | tr '[:lower:]' '[:upper:]')" = WORD ]
    printf . >>progress
    sleep 0.05
done
for job in "${jobs[@]}"; do wait "$job"; done
echo ok
