# shellcheck shell=bash disable=SC2154 # run sets here.
# The store stays whole, whatever happens to a pull.
make_base
start_registry 5000
mkdir large
head -c 4M /dev/urandom >large/data
add_layer base large large
upload large large
upload base base
: >mode
python3 "$here/front.py" 2>front.log &
eventually curl -s localhost:5001
image=localhost:5001/large
pulls_whole() { # MODE; it leaves the store empty
    echo "$1" >mode
    : >requests
    prints "$(md5sum <large/data)" dvs run -q --image $image -- sh -c 'md5sum </data'
    dvs rmi $image >/dev/null
    prints '' stored
}
layer=$(query '.Layers[1]' skopeo inspect --tls-verify=false docker://localhost:5000/large)
partial=$DVS_STATE_DIR/images/partial/${layer#*:}
has_partial() { [ "$(stat -c %s "$partial")" = 1048576 ]; }
stall() { echo stall >mode; dvs pull -q $image & eventually has_partial; }
kill_pull() { kill -9 $! 2>/dev/null || true; wait $! 2>/dev/null || true; }

echo '== wrong digests and sizes'
echo corrupt >mode
says 125 'wrong digest' dvs pull $image
echo padded >mode
says 125 'wrong digest' dvs pull "$image@$(query .Digest skopeo inspect --tls-verify=false docker://localhost:5000/large)"
echo huge >mode
says 125 'longer than the limit' dvs pull $image
prints '' dvs images -q

echo '== retries and resumed downloads'
pulls_whole busy
pulls_whole cut
grep -q bytes=3145728- requests
stall
says 0 'no space was freed' dvs image prune
kill_pull
prints '' dvs images -q
pulls_whole ''
grep -q bytes=1048576- requests
stall && kill_pull
pulls_whole no-ranges
stall && kill_pull
echo damage >>"$partial"
pulls_whole ''

echo '== pulls at once, and kills at any moment'
: >requests
seq 3 | xargs -P 3 -I {} dvs pull -q $image
prints 1 grep -c "$layer" requests
pulls_whole ''
for delay in 0.05 0.1 0.2 0.3 0.5; do
    dvs pull -q $image >/dev/null &
    sleep $delay
    kill_pull
    pulls_whole ''
done

echo '== a layer that is not the one that the configuration names'
load base
mkdir forged
tar -xf base.tar -C forged
cp layer.tar "forged/$(jq -r '.[0].Layers[0]' forged/manifest.json)"
says 125 'wrong digest' dvs load -i forged
prints 'gone old' dvs run --image base -- ls /srv

echo '== a full disk'
export DVS_STATE_DIR=/run/small
mkdir $DVS_STATE_DIR
mount -t tmpfs -o mode=700 none $DVS_STATE_DIR
dvs pull -q localhost:5001/base
before=$(stored)
# It fills up while downloading, then while unpacking.
for room in 2 6; do
    mount -o "remount,size=$(($(du -sm $DVS_STATE_DIR | cut -f 1) + room))m" $DVS_STATE_DIR
    says 125 'No space left on device; free some' dvs pull $image
    [ "$(stored)" = "$before" ]
done
says 1 'No space' cp /dev/zero $DVS_STATE_DIR/filler
says 0 Deleted dvs rmi localhost:5001/base
mount -o remount,size=64m $DVS_STATE_DIR
pulls_whole ''
echo '{"version": 2}' >$DVS_STATE_DIR/images/index.json
says 125 'upgrade dvs' dvs image prune
