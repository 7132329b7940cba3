# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Two homes never both act, and a stale copy is promoted only on request.
. "$here/../failover/hosts.sh"
make_base
make_cluster_with_default_lease 3
provide base

# Each run sends its number to an observer that every host reaches. It writes no file meanwhile, so only a fence stops it.
touch seen
busybox nc -ll -p 9000 -e sh -c 'cat >>seen' &
on 1 run -d --name actor --copies 3 --nodes 2 --place spread --restart always --image base -- sh -ec '
    echo >>/runs; sync /runs; run=$(wc -l </runs)
    for _ in 1 2; do /bin/nc 10.77.0.100 9000 -e sh -c "while echo $run; do usleep 20000; done" & done; wait'
eventually grep -q 1 seen
prints '["n1","n2"]' query 'map(.node) | unique' on 1 ps actor --json

echo '== a restart of the daemon ends nothing'
on 1 node restart --all >/dev/null
await_cluster
on 1 exec actor -- sync /runs
await_healthy 1 actor
prints 1 uniq seen

for fault in isolated paused without-daemon; do
    old=$(home 1 actor) other=$(next "$old") run=$(tail -n 1 seen)
    echo "== the home is $fault"
    case $fault in
        isolated) isolate "$old" add ;;
        paused) signal "$old" STOP ;;
        without-daemon) signal "$old" KILL dvs-guard && signal "$old" KILL "dvs-n$old" ;;
    esac
    await_failover "$other" actor "$old"
    eventually grep -qx $((run + 1)) seen
    case $fault in
        isolated) says 0 fence on "$old" events --since 1h --until 0s && isolate "$old" delete ;;
        paused) signal "$old" CONT ;;
        without-daemon) boot "$old" ;;
    esac
    await_cluster
    await_healthy "$other" actor
    sort -nc seen
done

if [ "$DVS_TEST_FULL" ]; then
    echo '== a partition outlasts the links, while every host is busy'
    for host in 1 2 3; do on $host run -d --name busy --nodes 1 --image base -- sleep 1000; done
    old=$(home 1 actor)
    cable "$old" down && sleep 30 && cable "$old" up
    await_cluster
    await_healthy 1 actor
    prints '["running",0]' query '.[0] | [.state, .restarts]' on "$old" inspect busy

    echo '== all hosts stop at once'
    run=$(tail -n 1 seen)
    for step in STOP KILL; do for host in 1 2 3; do signal $host $step; done; done
    for host in 1 2 3; do crash $host && boot $host; done
    eventually grep -qx $((run + 1)) seen
    await_cluster
    await_healthy 1 actor
    sort -nc seen
fi
on 1 rm -f actor

echo '== a stale copy waits for the operator'
on 1 run -d --name pair --copies 2 --on n1,n2 --restart always --image base -- sleep 1000
on 1 exec pair -- sh -c 'echo first >/file; sync /file'
crash 2
on 1 exec pair -- sh -c 'echo second >>/file; sync /file'
pull_plug 1
boot 2
eventually placement 2 pair '.state == "unavailable" and (.nodes[] | select(.node == "n2").state == "stale")'
says 125 'bring n1 back' on 2 start pair
says 125 --force on 3 copies promote pair --to n2
says 125 'no copy' on 3 copies promote pair --to n3 --force
on 3 copies promote pair --to n2 --force
await_running 3 pair
prints first on 3 exec pair -- cat /file
boot 1
await_healthy 2 pair
prints first cat "$(folder 1 pair)/file"
