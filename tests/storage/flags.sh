# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Every way to ask for durability or for appending, on three hosts. Run it with: tests/images/run ../storage/flags
# Each host's state is on a loop device. Its image holds just what a power cut would leave, so the test searches that.
[ -w /dev/loop-control ] || { echo 'SKIPPED: the write flags need loop devices'; exit; }
. "$here/../failover/hosts.sh"
cc -O1 -o flags "$here/../storage/flags.c"
for host in 1 2 3; do
    mkfs.ext4 -q -b 4096 "$top/disk$host" 64M >/dev/null
    mkdir "$top/state$host"
    mount -o loop "$top/disk$host" "$top/state$host"
    chmod 700 "$top/state$host"
done
release_disks() {
    local status=$? host
    set +e
    ((status == 0)) || show_hosts
    unset -f show_hosts
    for host in 1 2 3; do on "$host" node stop --all --force; done >/dev/null
    umount -l "$top"/state?
    return $status
}
trap 'release_disks; finish' EXIT
make_cluster 3
on 1 volume create --copies 3 copied

on_disk() { # HOSTS LABEL WAY...
    local host way found
    for host in $1; do
        found=$(LC_ALL=C grep -ao "<$2 [A-Za-z_-]*>" "$top/disk$host" || true)
        for way in "${@:3}"; do [[ $found = *"<$2 $way>"* ]] || die "$2: $way is not on the disk of host $host"; done
    done
}
durable() { # CONTAINER FOLDER HOSTS
    local ways
    # The last two sync the whole tree, which would hide a failure of the others.
    for ways in "$single_ways inherited" mapped-syncfs range; do
        on 1 exec "$1" -- sh -ec "./flags sync $2 $1$2 $ways 3<>$2/inherited; exit"
        # shellcheck disable=SC2086 # A list.
        on_disk "$3" "$1$2" $ways
    done
}
single_ways='O_SYNC O_DSYNC delegated-O_DSYNC RWF_DSYNC RWF_SYNC direct-RWF_DSYNC aio-RWF_DSYNC aio-direct-RWF_SYNC'
single_ways+=' fdatasync mapped-msync copy-O_SYNC sendfile-O_SYNC'

on 1 run -d --name alone --nodes 1 -v plain:/plain -- sleep infinity
on 1 run -d --name spread --nodes 3 --place spread -v plain:/plain -v copied:/copied -- sleep infinity
durable alone /plain 1
durable alone /srv 1
durable spread /plain 1
durable spread /usr/local 1
durable spread /copied '1 2 3'
# shellcheck disable=SC2086 # A list. In the foreground, files are passed through.
{
    on 1 run --nodes 1 -v passed:/passed -- ./flags sync /passed passed $single_ways
    on_disk 1 passed $single_ways
}

appended() { # FILE WAY [-]: three nodes append at once, and every line arrives whole
    local script='for letter in a b c; do ./flags append "$2" "$1" $letter 3<>"$0" & done; wait
        sort "$0" | uniq -c | awk "{ print \$1, length(\$2) }"; rm "$0"'
    prints '100 1499 100 1499 100 1499' on 1 exec spread -- sh -ec "$script" "$1" "$2" "${3:-$1}"
}
for folder in /copied /usr/local; do
    for way in O_APPEND F_SETFL RWF_APPEND aio-RWF_APPEND; do appended "$folder/log" "$way"; done
done
appended /plain/log RWF_APPEND -
on 1 exec alone -- sh -ec 'for _ in 1 2 3; do ./flags append /srv/log direct -; seq -f %07g 0 131071; done >/srv/all; cmp /srv/all /srv/log'
on 1 rm -f alone spread

if command -v linux.uml >/dev/null; then
    on 1 run --vos uml --nodes 1 --disk disk:1m -v plain:/plain -- sh -ec './flags sync /plain uml mapped-syncfs
        ./flags sync /plain uml O_SYNC RWF_DSYNC fdatasync; cd /dev/shm; ln -s /dev/ubda fdatasync; "$OLDPWD/flags" sync . ubd fdatasync'
    on_disk 1 uml mapped-syncfs O_SYNC RWF_DSYNC fdatasync
    on_disk 1 ubd fdatasync
fi
