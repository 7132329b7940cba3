# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Backups and restores of unreplicated volumes on one host.
make_base
load base && rm -r base
dvs node start >/dev/null
within() { dvs run --nodes 1 --pull never --image base -v "$1:/data" -w /data -- sh -ec "$2"; }
volumes() { ls -A "$DVS_STATE_DIR/volumes"; }
describe='find . ! -type s | sort | while read -r it; do stat -c "%n %F %a %u:%g %h %y" "$it"; done; md5sum d/file secret; readlink link'

echo '== everything is kept'
within all 'mkdir d; echo text >d/file; ln d/file hard; ln -s ../nowhere link; mkfifo pipe; echo x >secret; chmod 0 secret
    echo x >"$(printf "\377%0200d" 0)"; truncate -s 100G sparse; echo end >>sparse; chown 999:998 d/file; chmod 4750 d/file; chmod 555 d'
python3 -c 'import os, sys; os.setxattr(sys.argv[1], "user.a=b", b"\n\0")' "$DVS_STATE_DIR/volumes/all/hard"
says 0 'Backed up all: 8 entries' dvs volume backup all -o all.tar
gzip <all.tar | dvs volume restore -q again -i -
prints "$(within all "$describe" | paste -sd ' ')" within again "$describe"
dvs volume backup -q again -o - | cat >again.tar
for name in all again; do
    mkdir "$name"
    prints '' sh -c 'tar --xattrs --numeric-owner -xpf "$0.tar" -C "$0" 2>&1' "$name"
    prints '4750 999:998 2 5 0 0:0 1 2 644 0:0 1 107374182404' stat -c '%a %u:%g %h %s' "$name"/{d/file,secret,sparse}
    prints "b'\\n\\x00'" python3 -c 'import os, sys; print(os.getxattr(sys.argv[1], "user.a=b"))' "$name/hard"
    prints end tail -c 4 "$name/sparse"
    (($(du -k "$DVS_STATE_DIR/volumes/$name/sparse" | cut -f 1) < 1000)) || die 'the hole was filled'
    prints 10 python3 -c 'import sys, tarfile; print(len(tarfile.open(sys.argv[1]).getnames()))' "$name.tar"
done

echo '== bad archives and killed commands leave nothing'
says 125 'exists already' dvs volume restore all -i all.tar
head -c -1024 all.tar >cut.tar
says 125 'is cut' dvs volume restore new -i cut.tar
sed 's/text/next/' all.tar >changed.tar
says 125 'checksum is wrong' dvs volume restore new -i changed.tar
tar -cf foreign.tar cut.tar
says 125 'not an archive of dvs' dvs volume restore new -i foreign.tar
mkfifo -m 666 pipe
has_scratch() { compgen -G "$DVS_STATE_DIR/volumes/.dvs-scratch-*/root/$1"; }
is_clean() { [ "$(volumes | paste -sd ' ')" = "$1" ]; }
exec 3<>pipe
dvs volume restore -q new -i pipe 3>&- &
head -c 20000 all.tar >&3
eventually has_scratch d
kill -9 $! && exec 3>&-
eventually is_clean 'again all'
# What a power cut would leave.
cp -a "$DVS_STATE_DIR"/volumes/{again,.dvs-scratch-backup-again}
dvs node restart n1 >/dev/null
eventually is_clean 'again all'

echo '== a failed backup keeps the earlier archive'
within big 'mkdir m; dd if=/dev/urandom of=m/ballast bs=1M count=24 2>/dev/null'
mkdir small && mount -t tmpfs -o size=4m,mode=777 none small
cp -p all.tar small/kept.tar
says 125 'No space' dvs volume backup big -o small/kept.tar
says 125 'of free space' dvs volume backup big -o small/kept.tar --temp-dir small
cmp all.tar small/kept.tar
prints kept.tar ls -A small
umount small
says 125 'Broken pipe' bash -o pipefail -c 'dvs volume backup big -o - | head -c 1'
is_clean 'again all big'

echo '== several writers'
# Each counts in three places, of which a plain walk would read the first long before the last.
count='i=100000; while :; do i=$((i + 1)); echo $i 1<>a$0; echo $i | dd of=m/ballast bs=1M seek=1$0 conv=notrunc 2>/dev/null
    echo $i >new$0; mv new$0 z$0; done'
check() { # MAX_PAUSE WRITER...
    local writer first middle last
    dvs volume backup -q big -o big.tar --max-pause "$1"
    tar -xOf big.tar ./m/ballast >ballast
    for writer in "${@:2}"; do
        first=$(tar -xOf big.tar "./a$writer") last=$(tar -xOf big.tar "./z$writer")
        middle=$(dd if=ballast bs=1 skip="1${writer}M" count=6 status=none)
        ((first >= middle && middle >= last && last >= first - 1)) || die "writer $writer: $first, $middle, $last"
    done
}
write() { dvs run --name "w$1" --pull never --image base -w /data "${@:2}" -- sh -c "$count" "$1"; }
await_writer() { eventually test -e "$DVS_STATE_DIR/volumes/big/z$1"; }
for writer in 1 2; do write "$writer" -d --file-server -v big:/data >/dev/null && await_writer "$writer"; done
check 0s 1 2

echo '== a foreground writer, whose kernel may write directly'
write 3 -v big:/data --nodes 1 || true &
await_writer 3
check 1m 1 2 3
dvs rm -f w3

echo '== a detached writer with a bind mount'
write 4 -d -v big:/data --nodes 1 >/dev/null
await_writer 4
if [ "$rootless" ]; then
    # The file server stores the owners of an image's users, so only a container on the host image gets a bind mount.
    check 0s 1 2 4
    dvs rm -f w4
    rm "$DVS_STATE_DIR/volumes/big/z4"
    dvs run -d --name w4 --nodes 1 -v big:/data -w /data -- sh -c "$count" 4 >/dev/null
    await_writer 4
fi
holds '.[0].mounts | any(.path == "/data" and .served_by == "kernel")' dvs inspect w4
says 125 'the writes of container w4 cannot be tracked' dvs volume backup big -o big.tar --max-pause 0s
check 1m 1 2 4
if [ -z "$rootless" ]; then
    echo '== the daemon restarts during the pause'
    dvs volume backup -q big -o big.tar --max-pause 10m &
    backup=$!
    until [ -e "$DVS_RUN_DIR/paused-for-backup.n1" ]; do kill -0 "$backup"; done
    kill -STOP "$backup"
    eventually holds '.[0].state == "paused"' dvs inspect w4
    dvs node restart n1 >/dev/null
    kill -CONT "$backup"
    eventually holds 'all(.state == "running")' dvs inspect w1 w4
    wait "$backup" && die 'the backup did not notice'
fi
dvs rm -f w4

echo '== a writer that has a part of the volume by its path'
dvs run -d --name part --pull never --image base -v "$DVS_STATE_DIR/volumes/big/m:/m" -- sleep 1000
says 125 'the writes of container part cannot be tracked' dvs volume backup big -o big.tar --max-pause 0s
eventually holds 'all(.state == "running")' dvs inspect part w1
check 1m 1 2
dvs rm -f w1 w2 part

echo '== a program of the host that writes into the volume'
python3 -c 'import itertools, mmap, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
    for count in itertools.count(): memory[:8] = b"%08d" % count' "$DVS_STATE_DIR/volumes/big/m/ballast" &
is_counting() { head -c 8 "$DVS_STATE_DIR/volumes/big/m/ballast" | grep -qax '[0-9]\{8\}'; }
eventually is_counting
says 125 'a program outside its containers changed' dvs volume backup big -o changing.tar
kill $!
wait $! || true
[ ! -e changing.tar ] || die 'an inconsistent archive was kept'
dvs volume backup -q big -o changing.tar
