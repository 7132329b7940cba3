# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# The command with which the package's unit stops a node: it drains within a time limit, and the next start undoes that.
. "$here/../failover/hosts.sh"
make_base
make_cluster 3
provide base
read -ra stop < <(sed -n 's|^ExecStop=/usr/bin/dvs ||p' "$here/../../packaging/dvs.service")
is_drained() { holds "any(.node == \"n$1\" and .drained)" on "$1" node ls --json; }
home_of() { query ".[] | select(.container == \"$1\").home" on 3 ls --cluster --json 2>/dev/null; }
restart() { boot "$1"; await_cluster; }

echo '== the work moves'
on 1 run -d --name counter --nodes 1 --image base -p 0.0.0.0:7000:7 -- sh -c 'echo started; nc -ll -p 7 -e cat' >/dev/null
eventually bash -c ': </dev/tcp/10.77.0.1/7000'
says 125 '--drain' on 1 node stop --all --force --drain soon
on 1 run -d --name talker --nodes 1 --image base -- sh -c 'until [ -e /end ]; do echo going; sleep 0.2; done; echo ended' >/dev/null
on 3 logs -f n1/talker >followed &
follower=$!
eventually test -s followed
prints n1 on 1 "${stop[@]}"
on 3 exec "$(home_of talker)/talker" -- touch /end || true # The container may end first.
wait $follower
prints ended tail -n 1 followed
new=$(home_of counter)
prints started on 3 logs "$new/counter"
restart 1
is_drained 1 && die 'the node has stayed drained'

echo '== a connection holds it up only until the limit'
exec 3<>"/dev/tcp/10.77.0.${new#n}/7000"
echo hello >&3
prints hello head -n 1 <&3
says 0 'has not finished within 5s' on "${new#n}" node stop --all --force --drain 5s
restart "${new#n}"
eventually holds '.[0].state == "running"' on 3 inspect "$(home_of counter)/counter"

echo "== an operator's drain stays"
on 1 node drain n1 >/dev/null
on 1 "${stop[@]}" >/dev/null
restart 1
is_drained 1
