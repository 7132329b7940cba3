# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Replicated volumes: one user from any host, rebuilds, a full disk, and repairs.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 4
provide base
use() { on "$1" run --nodes 1 --image base -v data:/data -w /data -- sh -ec "$2"; }
holders() { placement "$1" data '[.nodes[] | select(.state == "in sync").node] | join(" ")'; }

echo '== one container at a time, from any host'
on 1 volume create --copies 3 data
use 1 'dd if=/dev/urandom of=big bs=1M count=4 2>/dev/null; ln big link; truncate -s 1000G sparse; md5sum big >sum'
prints 'n1 n2 n3' holders 1
prints 'big: OK 2' use 4 'md5sum -c sum; stat -c %h link'
on 1 run -d --name writer --nodes 1 --image base -v data:/data -w /data -- sleep 1000
says 125 'in use by container writer on node n1' use 2 true
says 125 'in use by container writer on node n1' use 1 true
says 0 n1/writer on 3 volume ls
eventually placement 1 data '.nodes | length == 3'

echo '== damage is repaired'
read -r _ backup other <<<"$(holders 1 | tr -d n)"
damage() { printf damage | dd of="$(folder "$1" data)/big" bs=1 seek="$2" conv=notrunc status=none; }
damage 1 100
damage "$backup" 3000000
rm "$(folder "$other" data)/sum"
says 0 'on node n1 was repaired from a backup' on 2 fs check volume:data
for host in 1 "$backup" "$other"; do prints 'big: OK' env -C "$(folder "$host" data)" md5sum -c sum; done
aside=$(placement 1 data '.set_aside[] | select(.node == "n1").path')
grep -q damage "$aside"/*-big || die "the home's version was not set aside"
rm -r "$aside"
says 0 '3 copies compared, 0 repaired' on 1 fs check writer

echo '== a backup is lost, and the spare host has a full disk'
spare=$((2 + 3 + 4 - backup - other))
mount -t tmpfs -o size=1m none "$top/state$spare/replicas"
pull_plug "$backup"
on 1 exec writer -- sh -ec 'echo changed | dd of=big conv=notrunc,fsync 2>/dev/null; md5sum big >sum; sync sum'
prints "n1 n$other" holders 1
eventually placement 1 data 'any(.nodes[]; .error // "" | contains("No space"))'

echo '== it returns, and gets only what has changed'
boot "$backup"
await_healthy 1 data
eventually placement 1 data ".nodes[] | select(.node == \"n$backup\").resync_bytes | . > 65536 and . < 3 * 65536"
eventually placement 1 data '.nodes | length == 3'
umount "$top/state$spare/replicas"

echo '== an unused volume loses its home, and is rebuilt on the spare host'
on 1 rm -f writer
await_cluster
pull_plug 1
eventually placement 2 data '.home != "n1" and .state == "healthy"'
prints 'big: OK' env -C "$(folder "$spare" data)" md5sum -c sum

echo '== a home that lacks a file does not overrule its backups'
old=$(home 2 data)
rm "$(folder "$old" data)/sum"
says 1 'dvs copies promote volume:data' on 2 fs check volume:data
on 2 copies promote volume:data --to "n$((old == 2 ? 3 : 2))"
says 0 "/sum of volume data on node n$old was repaired" on 2 fs check volume:data
boot 1
eventually sh -c '[ -z "$(ls "$0")" ]' "$top/state1/replicas"
