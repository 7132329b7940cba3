# `dvs-bench file-peers`, after cluster.sh: lines of way, figure and value for $1 rounds, over a cable of $2 µs. Host 1 serves, host 2 works.
# It is pid 1 of its own namespaces, so servers and mounts end with it.
mkdir -p tree native dvs sshfs gluster served/{sshfs,brick1,brick2,glusterd,log}
for i in {1..500}; do mkdir -p tree/$((i % 20)); seq $((i * 2)) >tree/$((i % 20))/file$i; done
tar cf tree.tar tree
head -c 64M /dev/urandom >noise
find tree -type f | sort >names
cat >search <<'END'
for header in {1..100}; do for folder in {0..19}; do [ ! -e tree/$folder/$header.h ]; done; done
END
cat >filter <<'END'
cd "$1" && seq 1000000 | sed '' >lines
began=${EPOCHREALTIME/[.,]}
sed s/x/y/ <lines >large
echo $(((${EPOCHREALTIME/[.,]} - began) / 1000))
cmp lines large
END
prepare_hosts 2 "$2"
start_nodes
ways=(native dvs)

if command -v sshfs >/dev/null && [ -x /usr/sbin/sshd ]; then
    ssh-keygen -q -t ed25519 -N '' -f served/key
    mkdir -p /run/sshd
    at 1 /usr/sbin/sshd -f /dev/null -h "$PWD/served/key" -o "AuthorizedKeysFile $PWD/served/key.pub" \
        -o 'StrictModes no' -o 'Subsystem sftp internal-sftp'
    at 2 sshfs -F /dev/null -o "IdentityFile=$PWD/served/key,ConnectionAttempts=10" \
        -o StrictHostKeyChecking=no,UserKnownHostsFile=/dev/null "10.77.0.1:$PWD/served/sshfs" sshfs
    ways+=(sshfs)
fi
if command -v glusterd >/dev/null; then
    mount --bind served/glusterd /var/lib/glusterd
    mount --bind served/log /var/log/glusterfs
    at 1 glusterd
    at 1 gluster --mode=script volume create two replica 2 "10.77.0.1:$PWD"/served/brick{1,2} force >&2
    at 1 gluster volume start two >&2
    at 2 glusterfs --volfile-server=10.77.0.1 --volfile-id=two gluster
    ways+=(gluster)
fi

# FIGURE PREPARE COMMAND. In dvs the measuring program stays at home and its shell is placed.
timed() {
    "${in[@]}" ./measure inner timed "cd $way && exec $2" "cd $way && exec $3" 1 | as "$way\t$1"
}
for _ in $(seq "$1"); do
    for way in "${ways[@]}"; do
        in=()
        [ "$way" != dvs ] || in=(on 1 run --nodes 2 --place spread --)
        timed unpack 'tar tf ../tree.tar >/dev/null' 'tar xf ../tree.tar'
        timed stat 'stat . >/dev/null' "stat -c %s $(xargs <names) >/dev/null"
        timed first 'grep -c 1 ../names >/dev/null' 'grep -rc 1 tree >/dev/null'
        timed read 'grep -rc 1 tree >/dev/null' 'grep -rc 1 tree >/dev/null'
        timed search 'bash -c ". ../search; . ../search; sleep 2"' 'bash ../search'
        timed remove 'rm -f nothing' 'rm -r tree'
        timed rewrite 'dd if=/dev/zero of=large count=1 status=none' 'dd if=/dev/zero of=large bs=4k count=2000 status=none'
        "${in[@]}" bash filter "$way" | as "$way\tfilter"
        timed write 'dd if=../noise of=/dev/null bs=1M status=none' 'dd if=../noise of=large bs=1M conv=fsync status=none'
        rm "$way/large"
    done
done
