"""PostgreSQL under pgbench on one node, while the daemon that serves its files on another is killed.

This runs outside the container and keeps the last commit that was acknowledged; the next container must find it."""
import json
import os
import random
import signal
import subprocess
import sys

NOBODY = 65534
INSIDE = '''set -e
export PGHOST=127.0.0.1 PGDATABASE=postgres
[ -d data ] || { initdb --data-checksums --no-sync --auth=trust data >/dev/null; new=yes; }
rm -f data/postmaster.pid
postgres -D data -k /tmp -c shared_buffers=2MB 2>>log &
until pg_isready -q; do kill -0 $!; sleep 0.1; done
[ -z "$new" ] || { pgbench -i -q 2>>log; psql -qc 'create table acknowledged(number int primary key)'; }
psql -qAt -F ' ' -c 'select count(*), coalesce(max(number), 0),
    (select sum(abalance) from pgbench_accounts) - (select coalesce(sum(delta), 0) from pgbench_history)
    from acknowledged'
[ "$0" = load ] || exit 0
pgbench -n -c 2 -T 600 >>log 2>&1 &
yes 'insert into acknowledged select coalesce(max(number), 0) + 1 from acknowledged returning number;' | psql -qAt
'''


def main(dvs, programs, kills):
    os.mkdir('postgres')
    os.chown('postgres', NOBODY, NOBODY)
    run = ['timeout', '300', dvs, 'run', '--nodes=2', '--place=spread', f'--user={NOBODY}']
    run += ['-e', f'PATH={programs}:/usr/bin:/bin', '--', 'sh', '-c', INSIDE]
    last = 0
    for task in ['load'] * int(kills) + ['check']:
        pipes = {'stdout': subprocess.PIPE, 'stderr': subprocess.PIPE}
        with subprocess.Popen([*run, task], cwd='postgres', text=True, **pipes) as container:
            try:
                last = one_life(dvs, container, task, last)
            finally:
                container.terminate()
    print(f'killed {kills} times, all of {last} acknowledged commits are there')


def one_life(dvs, container, task, last):
    """The last acknowledged commit."""
    def line():
        return container.stdout.readline() or sys.exit(f'it ended early: {container.stderr.read()}')

    rows, highest, imbalance = map(int, line().split())
    assert rows == highest >= last, f'{last} were acknowledged; {rows} are there, up to {highest}'
    assert imbalance == 0, "pgbench's accounts and history differ"
    if task == 'load':
        nodes = json.loads(subprocess.check_output([dvs, 'node', 'ls', '--json']))
        for _ in range(random.randrange(50, 300)):
            last = int(line())
        os.kill(next(node['pid'] for node in nodes if node['node'] == 'n1'), signal.SIGKILL)
        last = max([last, *map(int, container.stdout)])
    assert (container.wait() == 0) == (task == 'check'), f'{task} ended with {container.returncode}'
    return last


main(*sys.argv[1:])
