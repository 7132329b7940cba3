# shellcheck shell=bash disable=SC2016,SC2154 # The inner shells expand their own variables; run sets top.
# An ordinary user's home folder on two machines. Like NFS, its file system has no rename flags.
command -v bindfs >/dev/null || { echo 'SKIPPED: a shared home folder needs bindfs'; exit; }
mkdir "$top"/{export,home} && chown --reference "$top" "$top/export"
bindfs -f --multithreaded "$top/export" "$top/home" &
eventually mountpoint -q "$top/home"
make_base
skopeo copy -q oci:oci:base docker-archive:base.tar:base
at_machine() { # NAME ARGUMENT...
    echo "$1" | md5sum | cut -c -32 >"$top/id-$1"
    env -u DVS_STATE_DIR "HOME=$top/home" "DVS_RUN_DIR=$top/run-$1" unshare --uts --mount sh -ec \
        'hostname "$0"; [ ! -e /etc/machine-id ] || mount --bind "$1" /etc/machine-id; shift; exec dvs "$@"' "$1" "$top/id-$1" "${@:2}"
}

for machine in a b; do
    echo "== machine $machine"
    at_machine $machine node start >/dev/null
    at_machine $machine load -q <base.tar >/dev/null
    at_machine $machine volume create data >/dev/null
    prints "old $machine" at_machine $machine run --pull never --image base -v data:/data -- \
        sh -ec "echo $machine >>/srv/old/file; rm /srv/gone; mv /srv/old /srv/new; cat /srv/new/file | tee -a /data/file"
    prints ok at_machine $machine run -- sh -ec 'echo ok >/tmp/file; cat /tmp/file'
    says 125 "cannot keep a container's files" at_machine $machine run -d -- sleep 1000
    at_machine $machine run -d --rm --name job --stop-timeout 0 -- sh -c 'echo started; exec sleep 1000' >/dev/null
    eventually holds 'length == 1' at_machine $machine ls -a --json
done

echo '== each has kept its own state'
prints 'dvs dvs-b' ls "$top/export/.local/state"
for machine in a b; do
    prints started at_machine $machine logs job
    at_machine $machine node stop --all --force >/dev/null
    prints "old $machine" at_machine $machine run -v data:/data -- cat /data/file
done
umount -l "$top/home"
