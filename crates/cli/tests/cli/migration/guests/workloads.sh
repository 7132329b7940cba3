#!/bin/bash
# Usage: workloads.sh NAME, in an empty folder.
# Runs a real program in rounds until the file `stop` appears, and prints a line after each. Every round must give the
# result of the first. The file `pid` names the tree that the test moves.
set -euo pipefail

rounds() { # COMMAND...
    local first result
    first=$("$@")
    until [ -e stop ]; do
        result=$("$@")
        [ "$result" = "$first" ] || { echo "wanted $first, got $result" >&2; exit 1; }
        echo round
    done
}

# Runs a program that checks its own rounds.
subject() {
    "$@" &
    echo $! >pid
    wait $!
}

numpy() {
    OPENBLAS_NUM_THREADS=2 subject python3 -uc '
import numpy, os
matrix = numpy.random.default_rng(1).random((700, 700))
first = matrix @ matrix
while not os.path.exists("stop"):
    assert all((matrix @ matrix == first).all() for _ in range(5))
    print("round")'
}

r() {
    OPENBLAS_NUM_THREADS=2 subject Rscript -e 'set.seed(1); m <- matrix(runif(490000), 700); first <- m %*% m' \
        -e 'while (!file.exists("stop")) { for (i in 1:5) stopifnot(identical(m %*% m, first)); cat("round\n") }'
}

encode() {
    ffmpeg -nostdin -v error -f lavfi -i testsrc=duration=4:size=640x360 -c:v "$1" -threads 2 "${@:2}" -f md5 -
}

encode_both() {
    encode libx264 & encode libx265 -preset ultrafast -x265-params log-level=0:frame-threads=1 >second
    wait $! && cat second
}

video() { subject rounds encode_both; }

asyncio() {
    # shellcheck disable=SC2016 # The child shell expands it.
    subject python3 -uc '
import asyncio, os

async def call(number):
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec("sh", "-c", "read x; sleep .2; echo $x; exit 3", stdin=pipe, stdout=pipe)
    assert (await child.communicate(b"%d\n" % number))[0] == b"%d\n" % number and child.returncode == 3

async def main():
    # The default since Python 3.12.
    if not hasattr(asyncio, "eager_task_factory"):
        asyncio.set_child_watcher(asyncio.PidfdChildWatcher())
        asyncio.get_child_watcher().attach_loop(asyncio.get_running_loop())
    while not os.path.exists("stop"):
        await asyncio.gather(*map(call, range(4)))
        print("round")
asyncio.run(main())'
}

postgres() {
    export PATH PGHOST=$PWD/data PGUSER=postgres
    PATH=$(printf %s: /usr/lib/postgresql/*/bin)$PATH
    local as=(setpriv --reuid postgres --regid postgres --clear-groups) count round=0
    install -d -o postgres data
    "${as[@]}" initdb --no-sync -A trust data >/dev/null
    "${as[@]}" pg_ctl -s -D data -l data/log -o "-k $PGHOST -c fsync=off" start </dev/null
    head -1 data/postmaster.pid >pid
    pgbench -iq 2>/dev/null
    # One session lasts through all rounds.
    coproc psql -qAt
    until [ -e stop ]; do
        pgbench -n -c 3 -T 1 -h localhost | sed -n 's/^number of transactions actually processed: //p' >>counts
        echo "create temp sequence s$((++round)); select count(*) from pg_sequences;" >&"${COPROC[1]}"
        read -r count <&"${COPROC[0]}"
        [ "$count" = "$round" ]
        echo round
    done
    echo '\q' >&"${COPROC[1]}"
    wait
    [ "$(psql -Atc 'select count(*), sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history')" \
        = "$(awk '{ sum += $1 } END { print sum }' counts)|t" ]
    "${as[@]}" pg_ctl -s -D data stop
    if grep -E 'FATAL|PANIC|WARNING' data/log >&2 || ipcs -m | grep postgres >&2; then exit 1; fi
}

# Six requests for two workers, so that connections wait.
requests() {
    local clients=() client
    for client in 1 2 3 4 5 6; do
        SCRIPT_FILENAME=$PWD/page.php REQUEST_METHOD=GET cgi-fcgi -bind -connect "$PWD/php" </dev/null >"page$client" &
        clients+=($!)
    done
    for client in "${clients[@]}"; do wait "$client" || { echo "a client ended with $?"; wc -c page?; cat log; return 1; } >&2; done
    tail -qn 1 page?
}

php() {
    cat >page.php <<'P'
<?php usleep(50000); echo md5(str_repeat("x", 99999)), " cached:", (int)opcache_is_script_cached(__FILE__), "\n";
P
    touch -d '1 minute ago' page.php
    printf '%s\n' '[global]' "pid=$PWD/pid" "error_log=$PWD/log" '[www]' "listen=$PWD/php" pm=static pm.max_children=2 >php.conf
    "$(printf '%s\n' /usr/sbin/php-fpm* | tail -1)" --allow-to-run-as-root -y php.conf </dev/null
    requests | grep -q cached:1
    rounds requests
}

# The shell counts in a variable, and its foreground job needs its controlling terminal.
type_line() {
    rm -f typed
    # shellcheck disable=SC2016 # The shell in tmux expands it.
    tmux send-keys 'sleep .3; echo $((++count)) $(tty) $(stty size </dev/tty) >typed' Enter
    until [ -s typed ]; do sleep .05; done
    echo >>lines
    [ "$(cut -d' ' -f1 typed)" = "$(wc -l <lines)" ] && cut -d' ' -f2- typed
}

terminal() {
    tmux new-session -d -x 99 -y 33 'bash --norc' </dev/null
    tmux display -p '#{pid}' >pid
    rounds type_line
    # Ctrl-C reaches the foreground job, and the screen has its history.
    tmux send-keys 'sh -c "touch started; exec sleep 1000"' Enter
    until [ -e started ]; do sleep .05; done
    tmux send-keys C-c
    [ "$(type_line)" = "/dev/pts/0 33 99" ]
    [ "$(tmux capture-pane -p -S - | grep -c 'stty size')" -ge "$(wc -l <lines)" ]
}

"$1"
echo ok
