# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# A scenario for tests/images/run: all hosts lose power under a writer. $4 is the number of rounds, and $5 lists the
# numbers of unchanged files.
rounds=$4 sizes=$5
. "$here/../failover/hosts.sh"
. "$here/../failover/disks.sh"
make_base
make_cluster_with_disks 3 1G
provide base
. "$here/../../bench/src/scenario.sh"

# With --min-copies 3, a sync succeeds only when all copies are in sync.
on 1 run -d --name db --copies 3 --min-copies 3 --restart always --image base -v data:/data -w /data -- \
    sh -c 'while :; do name=new$((i++ % 1000)); date >$name; sync $name; done' >/dev/null
recover() { power_on 1 2 3; eventually on 1 exec db -- sync .; }
made=0
for size in $sizes; do
    on 1 exec db -- sh -c "for n in \$(seq $((made + 1)) $size); do echo \$n >old\$n; done; sync -f ."
    made=$size
    for _ in $(seq "$rounds"); do
        sleep 2
        power_off 1 2 3
        for host in 1 2 3; do attach_disk "$host"; done
        milliseconds recover | as "$size files" recovery
    done
done
