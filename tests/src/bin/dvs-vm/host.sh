# This computer joins the machines' cluster and runs a command. Pid 1 of namespaces of its own; the token is its input.
# $0: dvs, $1: QEMU's words for a port of the hub, $2: the address, $3: the command, $4: how many nodes there are.
set -e
ip link set lo up
ip tuntap add eth0 mode tap
ip address add "$2/24" dev eth0
ip link set eth0 up
# QEMU without a machine joins the device to the hub.
qemu-system-x86_64 -machine none -nodefaults -display none -daemonize \
    -netdev "$1" -netdev tap,id=tap,ifname=eth0,script=no,downscript=no,vnet_hdr=off \
    -netdev hubport,id=one,hubid=0,netdev=net -netdev hubport,id=two,hubid=0,netdev=tap
"$0" node join --token-file - >&2
trap '"$0" node stop --all --force >&2' EXIT
until [ "$("$0" node ls | grep -c staying)" = "$4" ]; do sleep 0.5; done
eval "$3"
