# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# Either host crashes at some instant of a move. Afterwards exactly one host has the container, with its files.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide base
has_one_home() { holds 'length == 1 and .[0].state == "running"' on 1 ls -a --cluster --json; }
# A start on the source finds out what became of the move.
settle() { on "$old" start "n$old/job" || true; has_one_home; }
current_home() { query '.[0].home[1:]' on 1 ls --cluster --json; }

for copies in 1 3; do
    on 1 run -d --name job --copies $copies --nodes 1 --restart always --image base -- sleep 10000
    duration=$(query .freeze_microseconds on 1 migrate job --to n2 --json)
    for round in $(seq 12); do
        old=$(current_home) new=$(next "$old") victim=$((round % 2 ? old : new))
        on "$old" exec job -- sh -c "echo $round >>/rounds; sync /rounds"
        on "$old" migrate job --to "n$new" || true &
        sleep "$((duration * round / 9))e-6"
        crash $victim
        wait
        boot $victim
        await_cluster
        holds 'map(select(.state == "running")) | length <= 1' on 1 ls --cluster --json
        eventually settle
        prints "$(seq -s ' ' "$round")" on 1 exec job -- cat /rounds
    done
    on "$(current_home)" rm -f job
done
