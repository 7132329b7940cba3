# shellcheck shell=bash disable=SC2016,SC2154 # The guests expand their own variables; run sets top.
# Output is kept, and whoever misses some is told.
finished() { dvs run -d --name "$@" >/dev/null && prints 0 dvs wait "$1"; }
await_go='echo 0; until [ -e go ]; do sleep 0.05; done; rm go'
# The reader takes one line, and the rest only after the container has ended.
follow_slowly() { dvs logs -f "$1" | { read -r _; touch go; dvs wait "$1" >/dev/null; cat >followed; }; }
usage() { du -sbc "$DVS_STATE_DIR"/kept/*/*/log.* | awk 'END { print $1 }'; }

echo '== 15 MB are kept whole, also for a slow follower'
dvs run -d --name whole -- sh -c "$await_go; seq 2000000" >/dev/null
follow_slowly whole
seq 2000000 | cmp - followed
dvs logs whole 2>errors | cmp - <(seq 0 2000000)
[ ! -s errors ]
dvs rm whole

echo '== a small log says that its beginning is gone'
finished small --log-opt max-size=256k --log-opt max-file=2 -- seq 1000000
dvs logs small >kept 2>errors
grep -q 'earlier output of small was rotated away' errors
prints 1000000 tail -n 1 kept
(($(usage) <= 512 << 10 && $(usage) >= 256 << 10))
prints 1000000 sh -c 'dvs logs --tail 1 small 2>&1'

echo '== a follower that misses lines fails'
dvs run -d --name fast --log-opt max-size=256k -- sh -c "$await_go; seq 2000000" >/dev/null
says 1 'is missing, because it was rotated away before it was read' follow_slowly fast
prints 2000000 tail -n 1 followed
says 125 max-size dvs run -d --log-opt max-size=much -- true
says 125 colour dvs run -d --log-opt colour=red -- true

echo '== compose sets the size, and a replacement keeps the output'
project() {
    printf '%s\n' 'name: shop' 'services:' '  job:' "    command: [sh, -c, '$1; exec sleep 1000']" '    stop_grace_period: 0s' \
        '    logging: {options: {max-size: 1m}}' >compose.yaml
    dvs up -d >/dev/null
}
has_line() { dvs logs shop-job | grep -x "$1" >/dev/null; }
project 'echo first'
eventually has_line first
project 'echo second'
eventually has_line second
has_line first
project 'seq 1000000; echo third'
eventually has_line third
says 0 'rotated away' has_line third
(($(dvs logs shop-job 2>/dev/null | wc -c) <= 1 << 20))
dvs down >/dev/null

echo '== all logs together leave the disk room'
dvs node stop --all --force >/dev/null
mkdir "$top/state2" && mount -t tmpfs -o size=64m,mode=700 none "$top/state2"
export DVS_RUN_DIR=$top/run2 DVS_STATE_DIR=$top/state2
finished quiet -- echo rare
for name in one two; do finished $name -- seq 6000000; done
(($(usage) < 16 << 20))
prints rare dvs logs quiet
prints 6000000 dvs logs --tail 1 two
dvs node stop --all >/dev/null
umount -l "$top/state2"
