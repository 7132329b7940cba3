# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154 # The guests expand their own variables; run sets here and top.
# Settings arrive and passwords do not, and all nodes of a container see the same files and owners.
echo '== the environment'
with_variables() { MAX_TOKENS=100 CACHE_KEY=v2 DB_PASS=hunter2 DATABASE_URL=postgres://app:hunter2@db/app "$@"; }
show='echo $MAX_TOKENS $CACHE_KEY ${DB_PASS-unset} ${DATABASE_URL-unset}'
prints '100 v2 unset unset' with_variables sh -c 'dvs run --home none -- sh -c "$0" 2>&1' "$show"
prints '100 v2 hunter2 unset' with_variables dvs run --home none -e DB_PASS -- sh -c "$show"
with_variables script -qec 'dvs run --home none -- true' /dev/null >shown
prints 1 grep -c 'withheld as secrets: DATABASE_URL, DB_PASS' shown

echo '== a tmpfs'
dvs node start --count 2 >/dev/null
prints 8 dvs run --nodes 2 --place spread --tmpfs /parts -- sh -c 'seq 8 | xargs -I{} touch /parts/{}; ls /parts | wc -l'

echo '== another node changes an owner, a mode or an ACL'
cp "$here/../losses/owners.py" .
for place in home spread; do prints ok dvs run --nodes 2 --no-balance --place $place -- python3 owners.py; done

echo '== the host upgrades a package'
shelf=/usr/local/src
mkdir "$top/shelf" && mount --bind "$top/shelf" $shelf
for nodes in 1 2; do
    cp "$(ldd /bin/date | awk '/libc.so/ { print $3 }')" /bin/date $shelf
    dvs run -d --name upgraded --nodes $nodes --stop-timeout 0 -e LD_LIBRARY_PATH=$shelf -- sleep 1000 >/dev/null
    prints 1970 dvs exec upgraded -- $shelf/date -ud @0 +%Y
    for file in libc.so.6 date; do cp $shelf/$file $shelf/new && mv $shelf/new $shelf/$file; done
    # The file server closes the descriptors that it has not used for longest.
    dvs exec upgraded -- python3 -c 'for number in range(3000): open(f"/var/tmp/{number}", "w").close()'
    prints 1970 dvs exec upgraded -- $shelf/date -ud @0 +%Y
    dvs rm -f upgraded >/dev/null
done
umount $shelf
