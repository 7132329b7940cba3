# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # jq and the guests expand their own variables; run sets here and top.
# Seeded faults, one or two in a round, hit a writing container, a job and an idle volume on hosts with their own disks.
# Both containers have periodic checkpoints, and the job checks that its memory and files are of one instant.
# A batch with --retry-lost spans the hosts during each round, and must succeed unless its home has a fault.
# After each round the cluster must be healthy within a minute, and hold every write that ledger.py saw acknowledged.
#   DVS_SEED               chooses the faults. An even seed uses four hosts, an odd one five
#   DVS_TEST_FAULTS        their number, 5 by default
#   DVS_TEST_FAULT_KINDS   limits them to some of the kinds below, separated by commas
# A seed fixes the kinds, the pauses and the victims' roles. Which host has a role depends on timing.
command -v cc >/dev/null || { echo 'SKIPPED: the mixed faults need cc'; exit; }
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"

all_kinds=(power power-two power-all shim daemon partition one-way restore wipe wipe-replicas damage full hang drain node-restart restart)
IFS=', ' read -ra kinds <<<"${DVS_TEST_FAULT_KINDS:-${all_kinds[*]}}"
# The sample restores the home, hangs its disk while another host is wiped, and restarts the container before a partition.
seed=${DVS_SEED:-91990} wanted=${DVS_TEST_FAULTS:-5}
for kind in "${kinds[@]}"; do [[ " ${all_kinds[*]} " = *" $kind "* ]] || die "DVS_TEST_FAULT_KINDS has $kind; choose from: ${all_kinds[*]}"; done
[[ $seed =~ ^(0|[1-9][0-9]{0,8})$ ]] || die "DVS_SEED is $seed; give a number of at most nine digits"
[[ $wanted =~ ^[1-9][0-9]{0,5}$ ]] || die "DVS_TEST_FAULTS is $wanted; give a number from 1 to 999999"
recovery_seconds=60 random=$seed
mapfile -t hosts < <(seq $((4 + seed % 2)))

# Bash's own generator differs between releases.
draw() { # VARIABLE CHOICE...
    random=$(((random * 1103515245 + 12345) % 2147483648))
    printf -v "$1" %s "${@:2 + (random >> 16) % ($# - 1):1}"
}
note() { echo "$(date -u +%T) $*" | tee -a history; }
ask() { at "$1" timeout -s KILL "${limit:-10}" dvs "${@:2}"; } # As `on`, but a fault cannot block it for ever.
show_faults() {
    local host
    tail -vn 15 "$top"/earlier-log* || true
    for host in "${hosts[@]}"; do echo "==> host $host <=="; ask "$host" cluster status || true; ask "$host" copies ls || true; done
    tail -vn 30 ledger.log || true
    tail -vn +1 history || true
    echo "Repeat with: DVS_SEED=$seed DVS_TEST_FAULTS=$wanted DVS_TEST_FAULT_KINDS=$DVS_TEST_FAULT_KINDS tests/images/run ../failover/mixed"
} >&2

# What this round has done so far, as lists of hosts.
#   touched    has a fault, so its copies may be behind
#   off        has no power
#   destroyed  has lost or damaged files of its copies
#   reverted   has lost the end of its consensus log, or all of it
#   wiped      must join again
# `undo` holds the commands that lift the other faults, and `finally` the operator's commands that need a majority.
begin_round() { touched=() off=() destroyed=() reverted=() wiped=() undo=() finally=() is_damaged='' batch_home=''; }
except() { # HOST...: prints the other hosts
    local host
    for host in "${hosts[@]}"; do [[ " $* " = *" $host "* ]] || echo "$host"; done
}
first_except() { except "$@" | sed -n 1p; }
names() { local IFS=,; echo "[$*] | map(\"n\\(.)\")"; } # HOST...: a jq expression

# Reads the placements and roles. Without a majority the previous ones stay, and `is_known` is empty.
survey() {
    witness=$(first_except "${touched[@]}") is_known=''
    if ask "$witness" copies ls --json >copies.new && ask "$witness" cluster status --json >status.new &&
        holds '.lease_seconds > 0' cat status.new && holds 'length == 4' cat copies.new; then
        mv copies.new copies.json
        mv status.new status.json
        is_known=1
    fi 2>/dev/null
}
copies() { jq -r ".[] | select(.name == \"$1\") | $2" copies.json; } # NAME FILTER
in_sync='[.nodes[] | select(.state == "in sync").node]'
# Sets `victim` to the host with this role, or to the next host that has no fault yet.
choose() {
    case $1 in
        home) victim=$(copies db .home) ;;
        backup) victim=$(copies db "($in_sync - [.home])[$variant % 2]") ;;
        idle-home) victim=$(copies idle .home) ;;
        leader) victim=$(jq -r .leader status.json) ;;
        any) victim=null ;;
    esac
    if [ "$victim" = null ]; then victim=$((variant % host_count + 1)); else victim=${victim#n}; fi
    while [[ " ${touched[*]} " = *" $victim "* ]]; do victim=$(next "$victim"); done
    touched+=("$victim")
}
cut_power() { power_off "$@"; off+=("$@"); touched+=("$@"); }
cut_all_power() {
    local running
    mapfile -t running < <(except "${off[@]}")
    cut_power "${running[@]}"
}

# Whether DVS has to survive the loss of the victim's files: each folder keeps a current copy on a host without a
# fault, and most voters keep their logs. Damage stays the only loss of its round, so that two intact copies outvote it.
can_destroy() {
    [ "$is_known" ] && [ -z "$is_damaged" ] && holds "all($in_sync - ($(names "${touched[@]}")) | any)" cat copies.json || return 1
    case $kind in
        restore | wipe) holds "(.voters - ($(names "${reverted[@]}" "$victim")) | length) * 2 > (.voters | length)" cat status.json ;;
        damage) ((${#destroyed[@]} == 0)) && holds "any($in_sync | index(\"n$victim\"))" cat copies.json ;;
    esac
}
destroy() {
    local is_survivable=''
    if can_destroy; then is_survivable=1; fi
    # While all hosts are off, no fail-over takes the victim's role away before it returns.
    if [ "$scope" = all ]; then note '  all hosts lose power'; cut_all_power; else cut_power "$victim"; fi
    [ "$is_survivable" ] || { note '  its disk is spared, because the cluster could not survive this fault'; return; }
    destroyed+=("$victim")
    case $kind in
        restore) restore_disk "$victim"; reverted+=("$victim") ;;
        wipe) wipe_disk "$victim"; reverted+=("$victim"); wiped+=("$victim") ;;
        wipe-replicas) attach_disk "$victim"; rm -rf "$top/state$victim/replicas" ;;
        damage) attach_disk "$victim"; damage_file; is_damaged=1 ;;
    esac
}
damage_file() {
    local held name file
    local -A synced=([db]=layer/log [data]=log [idle]=large [job]=layer/synced)
    mapfile -t held < <(jq -r "sort_by(.name)[] | select($in_sync | index(\"n$victim\")).name" copies.json)
    name=${held[variant % ${#held[@]}]}
    file=$top/state$victim/replicas/$(copies "$name" .id)/files/root/${synced[$name]}
    [ -s "$file" ] || die "the power cut cost the copy of $name on n$victim its synced file ${synced[$name]}"
    if ((variant / 6)); then
        note "  ${synced[$name]} of $name is deleted"
        rm "$file"
    else
        note "  ${synced[$name]} of $name is corrupted"
        printf damage | dd of="$file" conv=notrunc status=none
    fi
}
# An operator's command must succeed in a healthy cluster. After another fault it may fail.
operate() {
    if limit=$((is_first ? recovery_seconds : 15)) ask "$witness" "$@" >output 2>&1; then return; fi
    ((!is_first)) || die "dvs $* failed: $(<output)"
    note "  dvs $* failed: $(tail -n 1 output)"
    return 1
}

# Each job records its pid and waits for the end of the round.
start_batch() {
    batch_home=$(first_except "${touched[@]}")
    rm -rf batch && mkdir batch
    (cd batch && on "$batch_home" run --name batch --place spread --retry-lost 4 -- sh -c 'seq 5 | xargs -n1 -P5 sh -c "$0" | sort' \
        'echo $$ >>started$0; until [ -e end ]; do sleep 1; done; echo $0' >result 2>errors) &
    batch=$!
    eventually has_batch_started
}
has_batch_started() { cat batch/started{1..5}; }
finish_batch() {
    touch batch/end
    if [[ " ${touched[*]} " = *" $batch_home "* ]]; then
        ask "$batch_home" rm -f batch >/dev/null 2>&1 || true
        wait "$batch" || true
        return
    fi
    await 'the batch has not ended' test ! -e "/proc/$batch"
    wait "$batch" || die "the batch failed: $(<batch/errors)"
    prints '1 2 3 4 5' cat batch/result
    [ "$(sort -u batch/started* | wc -l)" = 5 ] || die 'a job of the batch has changed its pid'
    note "  the batch has started $(($(cat batch/started* | wc -l) - 5)) jobs again"
}

inject() { # uses kind, role, peer_role, scope and variant
    local first
    survey
    case $kind in
        power-all | restart) note "$kind" ;;
        shim) choose home; note "shim: n$victim" ;;
        power-two | partition | one-way)
            choose "$role"; first=$victim; choose "$peer_role"
            note "$kind: n$first ($role) and n$victim ($peer_role)" ;;
        *) choose "$role"; note "$kind: n$victim ($role)" ;;
    esac
    if ((is_first && ${#touched[@]})); then start_batch; fi
    case $kind in
        power) cut_power "$victim" ;;
        power-two) cut_power "$first" "$victim" ;;
        power-all) cut_all_power ;;
        shim) signal "$victim" KILL dvs-shim ;;
        daemon) signal "$victim" KILL "dvs-n$victim" ;;
        partition) cut_pair "$first" "$victim"; undo+=("heal_pair $first $victim") ;;
        one-way) cut_one_way "$first" "$victim"; undo+=("heal_pair $first $victim") ;;
        restore | wipe | wipe-replicas | damage) destroy ;;
        full) fill_disk "$victim"; undo+=("attach_disk $victim" "free_disk $victim") ;;
        hang) hang_disk "$victim"; undo+=("resume_disk $victim") ;;
        drain)
            if operate node drain --migrate --wait "n$victim"; then cut_power "$victim"; fi
            finally+=("node resume n$victim") ;;
        node-restart) witness=$victim operate node restart "n$victim" || true ;;
        restart) operate restart db || finally+=('start db') ;;
    esac
}

# Runs the command until it succeeds, and fails at the round's deadline or as soon as the ledger misses a write.
await() { # WHAT COMMAND...
    until [ -e lost ] || "${@:2}" >output 2>&1; do
        ((SECONDS < deadline)) || die "$recovery_seconds s after the faults were lifted, $1"$'\n'"$(<output)"
        sleep 0.5
    done
    [ ! -e lost ] || die "acknowledged writes are lost:"$'\n'"$(<lost)"
}
answers_with() { # HOST FILTER ARGUMENT...: the JSON of this dvs command passes the filter
    echo "on n$1, dvs ${*:3}:"
    ask "$1" "${@:3}" --json >answer.json && jq -c . answer.json && holds "$2" cat answer.json
}
has_returned() { # Every host that kept its identity has a lease.
    local host
    for host in $(except "${wiped[@]}"); do
        answers_with "$host" ".lease_seconds > 0 and ([.hosts[] | select(.state != \"live\").node] - ($(names "${wiped[@]}")) == [])" cluster status || return
    done
}
lift() {
    local command host
    # shellcheck disable=SC2086 # Each command is a list of words.
    for command in "${undo[@]}"; do $command; done
    power_on "${off[@]}"
    deadline=$((SECONDS + recovery_seconds))
    ((${#wiped[@]} + ${#finally[@]})) || return 0
    await 'some hosts have not returned' has_returned
    witness=$(first_except "${destroyed[@]}")
    for host in "${wiped[@]}"; do limit=$recovery_seconds ask "$witness" node rm "n$host" >/dev/null; done
    for host in "${wiped[@]}"; do join "$host" "$witness" >/dev/null; rm "$top/snapshot$host"; done
    # shellcheck disable=SC2086
    for command in "${finally[@]}"; do await "dvs $command fails" ask "$witness" $command; done
    deadline=$((SECONDS + recovery_seconds))
}

is_healthy() {
    local host
    for host in "${hosts[@]}"; do
        answers_with "$host" ".warnings == [] and .lease_seconds > 0 and (.voters | length) == $((host_count == 5 ? 5 : 3))
            and (.hosts | map(.state)) == [range($host_count) | \"live\"]" cluster status || return
    done
    answers_with "$witness" 'length == 4 and all(.state == "healthy" and .home != null and .in_sync >= 3)' copies ls || return
    cp answer.json copies.json
    # A container would move the idle volume and change its epoch, so its copies are read from the disks.
    for host in $(copies idle "${in_sync}[][1:]"); do
        diff -r original "$top/state$host/replicas/$(copies idle .id)/files/root" || return
    done
    ask "$witness" exec db -- true && ask "$witness" exec job -- sh -c '! cat /mismatch 2>/dev/null'
}
await_writes() { touch audit; await 'the writer makes no progress' test ! -e audit; }
verify() {
    await_writes
    await 'the cluster is not healthy' is_healthy
    note "  healthy after $((SECONDS + recovery_seconds - deadline)) s, with the home on $(copies db .home)"
}
compare_copies() {
    limit=$recovery_seconds ask "$witness" fs check db job volume:idle >output 2>&1 || die "dvs fs check failed: $(<output)"
    [ "$(grep -c ' copies compared, 0 repaired, 0 still different' output)" = 3 ] || die "the copies differed: $(<output)"
}

make_base
cc -O1 -o program "$here/../failover/writer.c"
take writer "$PWD/program"
mkdir writer/layer original
add_layer base writer writer
make_cluster_with_disks "${#hosts[@]}" 256M
provide writer
seq 50000 >original/large
echo small >original/small
use_idle() { on 1 run --nodes 1 --pull never --image writer -v idle:/idle -v "$PWD/original:/original:ro" -- sh -ec "$1"; }
on 1 volume create --copies 3 idle >/dev/null
use_idle 'cp /original/* /idle; sync /idle/* /idle'
on 1 run -d --name db --copies 3 --checkpoint-every 2s --restart always --pull never --image writer -v data:/data -- "$PWD/program" 10.77.0.100 9000 >/dev/null
on 1 exec db -- sh -ec 'for folder in /data /layer; do cd $folder; touch log slots; sync log slots .; done'
on 1 run -d --name job --copies 3 --checkpoint-every 2s --restart always --pull never --image writer -- sh -c '
    rm -f /step; step=0
    while echo $step >/step && sleep 0.2 && stored=$(cat /step) || exit; [ "$stored" = $step ]; do step=$((step + 1)); done
    echo "the job is at step $step, and its file at $stored" >/mismatch; sync /mismatch /' >/dev/null
on 1 exec job -- sh -ec 'cd /layer; seq 1000 >synced; sync synced .'
python3 "$here/../failover/ledger.py" 10.77.0.100 9000 /data /layer >ledger.log 2>&1 &

note "seed $seed: $wanted faults on $host_count hosts"
deadline=$((SECONDS + recovery_seconds)) witness=1
verify
injected=0
for ((round = 1; injected < wanted; round++)); do
    note "== round $round"
    begin_round
    # Snapshots are between a second and many rounds old. Acknowledged writes follow each.
    draw host "${hosts[@]}" "$(copies db '.home[1:]')"
    rm -f "$top/snapshot$host"
    for host in "${hosts[@]}"; do [ -e "$top/snapshot$host" ] || snapshot_disk "$host"; done
    deadline=$((SECONDS + recovery_seconds))
    await_writes

    draw count 1 2
    draw gap 0 0 1 3 6
    # These lie on both sides of the lease (4 s), a backup's time limit (10 s) and a link's (20 s).
    draw hold 1 1 3 6 6 12 12 25
    for ((is_first = 1; count > 0 && injected < wanted && ${#off[@]} < host_count; is_first = 0, count--, injected++)); do
        draw kind "${kinds[@]}"
        draw role home home home backup backup leader idle-home any
        draw peer_role home backup backup leader any
        draw scope one one all
        draw variant {0..11}
        # Every run starts with a restored home.
        if ((injected == 0)) && [[ " ${kinds[*]} " = *' restore '* ]]; then kind=restore role=home scope=all; fi
        ((is_first)) || sleep "$gap"
        inject
    done
    if ((${#undo[@]} || (${#off[@]} && ${#off[@]} < host_count))); then note "  lifted in $hold s"; sleep "$hold"; fi
    lift
    verify
    if [ "$batch_home" ]; then finish_batch; fi
    if ((${#destroyed[@]} || round % 5 == 0 || injected == wanted)); then compare_copies; fi
done
on 1 load -q <writer.tar >/dev/null # Host 1 may have been wiped.
use_idle 'diff -r /original /idle'
