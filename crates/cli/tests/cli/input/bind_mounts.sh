#!/bin/bash
# Runs the named scenarios of bind_mounts.rs, each in a new folder, and prints ok.
# shellcheck disable=SC2016 # The containers' shells expand these.
# In their loops over both ways, --nodes=1 stands for the default.
set -euo pipefail
top=$PWD
trap 'dvs node stop --all --force >/dev/null; rm -rf "$DVS_STATE_DIR"/*' EXIT
dvs node start >/dev/null

same() { [ "$1" = "$2" ] || { printf 'line %s: expected\n%s\nbut got\n%s\n' "${BASH_LINENO[0]}" "$2" "$1" >&2; exit 1; }; }
await() { until "$@" >/dev/null 2>&1; do sleep .02; done; }
# Prints inspect's reason for each mount, and fails if the container's mount table contradicts it.
reasons() { # CONTAINER
    dvs inspect "$1" | python3 -c '
import json, subprocess, sys
for mount in json.load(sys.stdin)[0]["mounts"]:
    stat = ["dvs", "exec", sys.argv[1], "stat", "-fc%T", mount["path"]]
    kind = subprocess.check_output(stat, stdin=subprocess.DEVNULL, text=True)
    assert kind.startswith("fuse") == (mount["served_by"] == "file-server"), (mount, kind)
    print("." if mount["path"] == sys.argv[2] else mount["path"], "kernel" if mount["served_by"] == "kernel" else mount["reason"])
' "$1" "$PWD" | sort
}
foreground() { # OPTION...: the reasons of a foreground container
    dvs run --name it "$@" sleep 300 &
    await dvs exec it true
    reasons it
    dvs rm -f it >/dev/null
    wait
}
detached() { dvs run -d --name it "$@" sleep 300 >/dev/null; reasons it; dvs rm -f it >/dev/null; }

ways() {
    mkdir ../ro ../cow; touch ../file
    local mounts=(-v data:/data -v old:/old:ro -v "$top/ro:/ro:ro" -v "$top/cow:/cow:cow" -v "$top/file:/file")
    local common='/cow it is copy-on-write'
    same "$(foreground "${mounts[@]}")" ". kernel
$common
/data kernel
/file it is a single file
/old kernel
/ro a read-only bind mount would not block sockets and FIFOs
/tmp it does not start empty"
    same "$(cd /; foreground --home none -w /tmp)" '/tmp kernel'
    same "$(detached -v data:/data -v old:/old:ro)" '. kernel
/data kernel
/old kernel
/tmp the container keeps its files'
    same "$(foreground --file-server)" $'. --file-server is set\n/tmp --file-server is set'
    same "$(foreground --nodes 1:2 | head -n1)" '. the container has several nodes, or can grow'
    same "$(cd /; foreground --home none -w /tmp --read-only)" '/tmp --read-only is set'
    touch ../hidden
    same "$(cd /; dvs run --home none -w /tmp cat "$top/hidden" 2>&1 | grep -c 'hidden in the container')" 1

    # Either way reads what the other wrote, with the same owner and mode, and /tmp starts empty each time.
    local owner=0:0 show='stat -c "%n %u:%g %a" f /data/f /tmp; cat f /data/f; ls /tmp/f || true'
    [ "$(id -u)" != 0 ] || owner=12:34
    local here=$PWD
    cd /
    mounts=(-v data:/data -v "$here:/work" -w /work --home none)
    for way in --file-server --nodes=1; do
        dvs run $way "${mounts[@]}" sh -ec "for f in f /data/f /tmp/f; do echo $way >\$f; chown $owner \$f; chmod 640 \$f; done"
        for reader in --file-server --nodes=1; do
            same "$(dvs run $reader "${mounts[@]}" sh -c "$show" 2>/dev/null | xargs)" \
                "f $owner 640 /data/f $owner 640 /tmp 0:0 1777 $way $way"
        done
    done
    [ "$owner" = 0:0 ] || same "$(stat -c %u:%g "$here/f")" $owner
    dvs run --home none -w /tmp sh -c 'mkdir -p /tmp/closed/inner; chmod 0 /tmp/closed'
}

confinement() {
    mkdir -p guarded/inner; echo secret >../outside
    mkdir -p ../served/deep ../relative/deep ../renamed
    python3 -c 'import os, socket, sys, time
os.chdir("../relative")
sockets = {name: socket.socket(socket.AF_UNIX) for name in (sys.argv[1], "deep/socket", "../early")}
for name, it in sockets.items(): it.bind(name); it.listen()
os.rename("../early", "../renamed/socket"); time.sleep(300)' "$top/served/deep/socket" &
    local server=$! connect='import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])'
    await test -S ../renamed/socket
    [ "$(id -u)" != 0 ] || mknod zero c 1 5
    for way in --file-server --nodes=1; do
        refused() { if dvs run "$way" "$@" >/dev/null 2>&1; then echo "allowed with $way: $*" >&2; exit 1; else same $? 1; fi; }
        refused cat ../outside
        refused sh -c "ln -sf $top/outside link && cat link"
        refused mknod device c 1 5
        [ "$(id -u)" != 0 ] || same "$(dvs run $way sh -c 'head -c1 zero 2>/dev/null | wc -c')" 0
        refused -v old:/old:ro touch /old/file
        refused -v old:/old:ro unshare -rm sh -c 'mount -o remount,bind,rw /old; touch /old/file'
        refused -v data:/run/both -v old:/var/run/both:ro touch /run/both/file
        refused -v "$PWD/guarded/inner:ro" touch guarded/inner/file
        refused -v "$PWD/guarded/inner:ro" mv guarded moved
        refused -v "$top/served:/served" python3 -c "$connect" /served/deep/socket
        refused -v "$top/relative:/served" python3 -c "$connect" /served/deep/socket
        refused -v "$top/renamed:/served" python3 -c "$connect" /served/socket
        refused -v "$top/served:/served:ro" python3 -c "$connect" /served/deep/socket
        refused -v "$(dirname "$DVS_STATE_DIR"):/above" test -e "/above/$(basename "$DVS_STATE_DIR")/volumes"
    done
    kill $server
    wait $server || true
    if [ "$(id -u)" = 0 ]; then
        # A mount that a guest makes in its own namespace, and one that the host has below the share.
        dvs run unshare -rm mount -t tmpfs none guarded
        same "$(grep -c "$PWD" /proc/mounts)" 0
        mkdir -m 700 ../second-run
        same "$(DVS_RUN_DIR=$top/second-run unshare -m sh -ec 'mount -t tmpfs none guarded; echo below >guarded/file; dvs run cat guarded/file')" below
    fi
}

nesting() {
    mkdir ../lower; echo lower >../lower/file; echo own >file
    local mounts=(-v "$PWD:/again" -v "data:$PWD/a/data" -v "$top/lower:$PWD/a/data/cow:cow" --tmpfs "$PWD/memory")
    local locks='exec 3>lock 4>/again/lock; flock 3; flock -n 4 || echo locked'
    for way in --file-server --nodes=1; do
        same "$(dvs run $way "${mounts[@]}" sh -ec "cat /again/file a/data/cow/file; touch a/data/new a/data/cow/new memory/new; $locks" | xargs)" \
            'own lower locked'
        same "$(find . ../lower -name new)" ''
        dvs run -v data:/data rm /data/new
        dvs run $way -d --name it -v "$PWD:/again" sleep 300 >/dev/null
        same "$(dvs exec it sh -c "$locks")" locked
        dvs rm -f it >/dev/null
    done
    # The host saves a file that a share covers.
    echo secret >.env; touch ../empty
    dvs run -d --name it -v "$top/empty:$PWD/.env:ro" sleep 300 >/dev/null
    sed -i s/secret/new/ .env
    same "$(dvs exec it cat .env)" ''
    dvs rm -f it >/dev/null
    mkdir part
    same "$(detached -v "$PWD/part:/part:ro" | head -n1)" '. it overlaps the share of '"$PWD/part"
}

checkpoints() {
    local way works='offset inode mapping deleted listing watch socket locks'
    for way in --nodes=1 --file-server; do
        mkdir -- "$way"; cd -- "$way"
        dvs run -d --name it $way python3 -c "$(cat "$top/../held.py")" >/dev/null
        await test -d ready
        local before; before=$(reasons it)
        dvs node restart --all >/dev/null
        same "$(reasons it)" "$before"
        dvs checkpoint create it saved >/dev/null
        if [ $way != --file-server ]; then
            dvs node stop --all >/dev/null; DVS_WITHOUT=bind-mounts dvs node start >/dev/null
            same "$(dvs start --checkpoint saved it 2>&1 | grep -c 'needs .* as a bind mount')" 1
            dvs node stop --all >/dev/null; dvs node start >/dev/null
        fi
        dvs start --checkpoint saved it >/dev/null
        same "$(reasons it)" "$before"
        dvs cp "$top/../held.py" "it:$PWD/go"
        same "$(dvs wait it; dvs logs it 2>&1)" "0
$works"
        dvs rm it >/dev/null; dvs checkpoint rm saved >/dev/null
        cd ..
    done
}

# Nobody may change a file between its owner's lock and unlock.
held_locks() {
    dvs node stop --all >/dev/null; dvs node start --count 2 >/dev/null
    for way in --no-balance --file-server; do
        (cd /; dvs run -d --name it --nodes=1 $way -v locked:/data -w /data \
            bash -c 'exec 3>>lock 4>>file; flock 3; echo one >&4; mkdir /tmp/ready; exec sleep 300' >/dev/null)
        await dvs exec it test -d /tmp/ready
        [ $way = --file-server ] || same "$(dvs migrate it --to n2 2>&1 | grep -c 'it has locked /data/lock')" 1
        dvs checkpoint create it saved >/dev/null
        dvs start --checkpoint saved it >/dev/null
        same "$(dvs run -v locked:/data sh -c 'flock -n /data/lock true || echo held')" held
        dvs kill it >/dev/null; dvs wait it >/dev/null
        for changed in file lock; do
            dvs run -v locked:/data flock /data/lock sh -c "echo two >>/data/$changed"
            same "$(dvs start --checkpoint saved it 2>&1 | grep -c 'locked /data/lock, and files in that folder have changed')" 1
            dvs start --checkpoint saved --ignore-changes it >/dev/null
            dvs checkpoint rm saved >/dev/null; dvs checkpoint create it saved >/dev/null
        done
        dvs rm -f it >/dev/null; dvs checkpoint rm saved >/dev/null
    done
}

# The file server watches the copy-on-write repository around the working directory, and recalls its names.
host_changes() {
    mkdir -p .git above/project; cd above/project
    dvs run --name it sleep 300 &
    await dvs exec it true
    dvs exec it sh -c 'for _ in 1 2 3; do ls -l .. ../..; sleep .6; done' >/dev/null
    (cd ../..; mv above away; sleep .2; mv away above; seq 20000 | xargs touch)
    await dvs exec it test -e ../../20000
    same "$(reasons it | head -n1)" '. kernel'
    dvs rm -f it >/dev/null
    wait
}

for scenario; do
    mkdir "$top/$scenario"; cd "$top/$scenario"
    $scenario
done
echo ok
