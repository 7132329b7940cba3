# shellcheck shell=bash disable=SC2016 # The containers' shells expand these.
# One pid 1 for all nodes of a container.
make_base
load base
dvs node start --count 2 >/dev/null
run() { dvs run --pull never --image docker://base --place spread "$@"; }
# Runs a command with pipes that belong to the user of dvs, as those of that user's shell would.
own_pipes() { for fd in 0 1; do [ ! -p /dev/fd/$fd ] || chown --reference . /dev/fd/$fd; done; "$@"; }
size() { own_pipes "$@" | wc -c; }
# Runs a command in a shell on the second node, which has another mount namespace than the home. A program with /proc
# in an argument would not be placed.
remote='export SELF=/proc/self; export HOME_MOUNTS=$(readlink $SELF/ns/mnt)
    remote() { until JOB=$1 /bin/sh -c "[ \$(readlink \$SELF/ns/mnt) = \"\$HOME_MOUNTS\" ] && exit 1; eval \"\$JOB\"; exit 0"; do :; done; }
    '
for init in true false; do
    echo "== --init=$init"
    prints 'A=1 out linked reloaded' own_pipes run --init=$init -u app -e A=1 -- sh -c "$remote"'trap "echo reloaded; exit 0" HUP
        ln -s /proc/1/fd/1 /tmp/log
        remote "tr \"\\0\" \"\\n\" </proc/1/environ | grep ^A=; echo out >/proc/1/fd/1; echo linked >>/tmp/log"
        remote "kill -HUP 1"; sleep 600 & wait'
    prints 588895 size run --init=$init -- sh -c "$remote"'remote "seq 100000 >/proc/1/fd/1"'
    prints denied run --init=$init -- sh -c "$remote"'remote "su app -c \"kill 1 || cat /proc/1/environ || echo >/proc/1/fd/1 || echo denied\"" 2>/dev/null'
done

echo '== pid 1 stays at home'
prints 'alive 1' run --init=false -- sh -c "$remote"'remote "kill -9 1; kill -STOP 1"; exec sh -c "exec sh -c \"echo alive \\\$\\\$\""'
# Process group 1 is not all processes.
prints 'group outsider' run --init=false -- sh -c "$remote"'trap "echo group" USR1
    setsid sh -c "touch /tmp/ready; exec sleep 600" & outsider=$!
    until [ -e /tmp/ready ]; do :; done
    remote "trap : USR1; kill -USR1 0"; kill $outsider; wait $outsider 2>/dev/null; [ $? = 143 ] && echo outsider'
# In a nested pid namespace, 1 is another process and another group.
prints nested run --init=false -e NESTED='trap : USR1; kill -USR1 1; kill -USR1 0; echo nested' -- sh -c "$remote"'trap "echo outer" USR1
    remote "unshare -Urpf setsid sh -c \"\$NESTED\""; sleep 0'
printf 'all: 1 2 3 4 5 6\n%%:\n\t@/bin/sleep 0.1\n' >Makefile
holds '[.nodes[].placed] | add >= 2' sh -c 'dvs run --init=false --place spread --stats=json -- make -j6 2>&1'
run -d --name fixed --init=false -- sh -c 'while :; do sleep 600; done'
says 125 "pid 1 stays on its container's home" dvs migrate fixed 1 --to n2
says 125 'its program is pid 1' dvs migrate fixed --to n2
dvs node restart --all
dvs kill fixed
prints 137 dvs wait fixed

echo '== an older host'
dvs node stop --all >/dev/null
DVS_TEST_LEVEL=6 DVS_RUN_DIR=$DVS_RUN_DIR-old DVS_STATE_DIR=$DVS_STATE_DIR-old \
    says 125 'needs level 7' dvs run --init=false --nodes 2 -- true
