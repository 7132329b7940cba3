# shellcheck shell=bash disable=SC2016,SC2154 # The inner shells expand their own variables; run sets top.
# A command fails unless its effect is stored, and a state folder belongs to one machine.
mkdir "$DVS_STATE_DIR" && mount -t tmpfs -o size=32m,mode=700 none "$DVS_STATE_DIR"
for name in old busy; do dvs run -d --name $name --restart unless-stopped --stop-timeout 0 -- sleep 1000 >/dev/null; done
states() { query 'sort_by(.container)[] | "\(.container):\(.state)"' dvs ls -a --json; }
are_running() { [ "$(states | xargs)" = 'busy:running old:running' ]; }

echo '== a full disk'
cat /dev/zero >"$DVS_STATE_DIR/ballast" 2>/dev/null || true
says 125 'No space left' dvs rename old new
says 125 'No space left' dvs update --restart no old
says 125 'No space left' dvs stop busy
are_running
rm "$DVS_STATE_DIR/ballast"
dvs node restart --all >/dev/null
eventually are_running
dvs rename old new

echo '== another machine with the same folder'
echo 0123456789abcdef0123456789abcdef >machine-id
elsewhere() {
    DVS_RUN_DIR=$top/run2 unshare --uts --mount sh -ec \
        'hostname other; [ ! -e /etc/machine-id ] || mount --bind machine-id /etc/machine-id; exec dvs "$@"' - "$@"
}
says 125 "belongs to the machine $(hostname)" elsewhere node start
says 125 "belongs to the machine $(hostname)" elsewhere rm -f new
dvs node stop --all --force >/dev/null
says 125 "If the folder has moved here for good, remove $DVS_STATE_DIR/machine-1" elsewhere ls -a
rm "$DVS_STATE_DIR/machine-1"
elsewhere node start >/dev/null
says 0 new elsewhere ls -a
elsewhere node stop --all --force >/dev/null
umount -l "$DVS_STATE_DIR"
