# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # run sets here and top, and functions are passed by name.
# A cluster of three hosts of release e8034d70, a fourth host outside it, and a job that spreads.
previous=$DVS_RELEASES/e8034d70/dvs
[ -x "$previous" ] || { echo 'SKIPPED: ./test full upgrade builds the previous release'; exit; }
install_dvs() { mkdir -p "/run/host$1" && ln -sf "$2" "/run/host$1/dvs"; } # HOST BINARY
upgrade() { install_dvs "$1" /run/dvs-binary && on "$1" node restart --all >/dev/null && await_cluster; }
for host in 1 2 3 4; do install_dvs $host "$previous"; done
PATH=/run/host1:$PATH
. "$here/../services/common.sh"
add_host 4
install -D "$here/../upgrade/job" job/job && add_layer base job job && provide job
# Only planned changes matter here, so a busy machine must not cause a fail-over.
on 1 cluster update --lost-after 1m >/dev/null

level() { query .level on "$1" cluster status --json; }
await_latest_level() {
    local host
    for host in 1 2 3; do eventually equals "$(query .levels.max on $host version --json)" level $host; done
}
exceeds() { (($("${@:2}") > $1)); } # NUMBER COMMAND...

job_home=1
start_job() { on 1 run -d --name job --place spread --image job -- /job "$(for first in {1..6}; do seq "$first" 9999 | md5sum; done | sort | md5sum)"; }
rounds() { on $job_home logs job | wc -l; }
check_job() { # HOST...: it makes progress, with programs on each of these
    local host
    eventually exceeds $(($(rounds) + 2)) rounds
    for host; do eventually holds "any(.node == \"n$host\")" on $job_home ps job --json; done
}
# Runs a command that moves the job's home, in the middle of a round. The previous release can refuse the move while
# programs are ending, so the round waits.
while_job_waits() {
    on $job_home exec job -- touch /hold
    eventually holds 'map(select(.command == "/bin/sleep 1000")) | length == 6' on $job_home ps job --json
    "$@"
    job_home=$(query '.[] | select(.container == "job") | .home[1:]' on 1 ls --cluster --json)
    on "$job_home" exec job -- sh -c 'rm /hold && killall sleep'
}
finish_job() {
    on "$job_home" exec job -- touch /stop
    prints 0 on "$job_home" wait job
    prints "$(seq -s ' ' "$(rounds)")" on "$job_home" logs job
}
