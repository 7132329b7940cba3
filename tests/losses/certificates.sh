# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# A cluster that was off until all its certificates had expired.
. "$here/../failover/hosts.sh"
cc -shared -fPIC -o /run/past.so "$here/../losses/past.c"
printf '#!/bin/sh\nLD_PRELOAD=/run/past.so exec dvs "$@"\n' | install /dev/stdin /run/bin/dvs-in-the-past
dvs=dvs-in-the-past make_cluster 3
echo value | dvs=dvs-in-the-past on 1 secret create kept - >/dev/null
for host in 1 2 3; do dvs=dvs-in-the-past on $host node stop --all >/dev/null; done

for host in 1 2 3; do on $host node start >/dev/null; done
says 0 'dvs cluster recover' on 3 node ls
on 2 cluster recover
await_cluster
says 0 kept on 3 secret ls

echo '== the certificates are ordinary ones, which outlast a restart'
has_renewed() { ! on "$1" node ls 2>&1 | grep expire; }
for host in 1 2 3; do eventually has_renewed $host; done
for host in 1 2 3; do on $host node stop --all >/dev/null; done
for host in 1 2 3; do on $host node start >/dev/null; done
await_cluster
