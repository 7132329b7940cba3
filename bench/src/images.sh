# shellcheck shell=bash
# Follows cluster.sh and the tests' fixtures.sh. Arguments: the rounds; the parts; the cgroups of three hosts.
# shellcheck disable=SC2154,SC2034 # cluster.sh sets dvs, and tests/hosts.sh reads groups.
rounds=$1 parts=$2
groups=("" "${@:3}")
export DVS_RUN_DIR=/run/dvs DVS_STATE_DIR=$PWD/state
ip link set lo up
prepare_hosts 3
start_nodes
# Podman keeps a cache and locks here. crun refuses a hybrid cgroup layout even when it manages none.
mount -t tmpfs none /var/lib
mount -t tmpfs none /dev/shm
[ ! -d /sys/fs/cgroup/unified ] || umount /sys/fs/cgroup/unified
storage=(--root "$PWD/containers" --runroot /run/containers --storage-driver overlay)
podman=(podman "${storage[@]}" --runtime crun --cgroup-manager cgroupfs --events-backend none)

timed() { # WAY FIGURE COMMAND...
    local began=${EPOCHREALTIME/./}
    "${@:3}" >/dev/null
    printf '%s\t%s\t%se-3\n' "$1" "$2" $((${EPOCHREALTIME/./} - began))
}
pulled() { # WAY IMAGE COMMAND...
    sync
    timed "$1" "$2" /usr/bin/time -f "$1\t$2 memory\t%Me-3" -o memory "${@:3}" "localhost:5000/$2"
    cat memory
}
pulls() {
    for _ in $(seq "$rounds"); do
        pulled podman "$1" "${podman[@]}" pull -q --tls-verify=false
        "${podman[@]}" rmi -a >/dev/null
        pulled dvs "$1" "$dvs" pull -q
        "$dvs" image prune -af >/dev/null
    done
}
part_pull() { pulls compiler; }
part_large() {
    mkdir large
    for _ in $(seq $((2000000000 / $(stat -c %s compiler.tar) + 1))); do cat compiler.tar; done >large/data
    truncate -s 2000000000 large/data
    add_layer empty large large
    rm -r large layer.tar
    upload large large
    pulls large
}
part_start() {
    local image=localhost:5000/compiler
    "${podman[@]}" pull -q --tls-verify=false $image >/dev/null
    "$dvs" pull -q $image >/dev/null
    "$dvs" node start >/dev/null
    sync
    for _ in $(seq $((rounds * 7))); do
        timed podman start "${podman[@]}" run --rm --network none --cgroups disabled --ulimit host $image true
        timed dvs start "$dvs" run --image $image -- true
        sleep 0.1
        DVS_RUN_DIR=/run/none timed 'dvs, no daemon' start "$dvs" run --image $image -- true
    done
    "$dvs" node stop --all >/dev/null
}
part_build() {
    printf '%s\n' 'FROM localhost:5000/compiler' 'COPY . /source' 'RUN make -C /source -j6' >source/Dockerfile
    DVS_STATE_DIR=$top/state1 "$dvs" pull -q localhost:5000/compiler >/dev/null
    buildah "${storage[@]}" pull -q --tls-verify=false localhost:5000/compiler >/dev/null
    for _ in $(seq "$rounds"); do
        timed 'dvs, one host' build on 1 build -q --no-cache --nodes 1 source
        timed 'dvs, three hosts' build on 1 build -q --no-cache source
        timed 'buildah, one host' build at 1 buildah "${storage[@]}" bud -q --layers --no-cache --pull-never --isolation chroot source
    done
}

make_base
start_registry 5000
libraries=/usr/lib/$(gcc -print-multiarch)
take compiler /usr/bin/{gcc,cc,as,ld,make} "$(dirname "$(gcc -print-prog-name=cc1)")" /usr/include "$libraries"/{*crt*.o,libc.so,libc_nonshared.a}
add_layer base compiler compiler
mv layer.tar compiler.tar
upload compiler compiler
for part in $parts; do "part_$part"; done
