# shellcheck shell=bash disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets top, and functions are passed by name.
# Secrets and configs on one host.
mount -t tmpfs none /dev/shm
make_base
load base && rm -r base
dvs node start --count 2 >/dev/null
word=hush-$RANDOM$RANDOM
decrypted() { find /dev/shm -name 'dvs-secrets-*' | wc -l; }

printf %s "$word" | dvs secret create --label team=a key - >/dev/null
echo 'listen 80' | dvs config create site - >/dev/null
says 125 'exists already' dvs secret create key /etc/hosts
says 125 '60 KiB' dvs secret create large /dev/zero
says 125 'no secret is called site' dvs run --secret site --image base -- true
says 125 'another mount' dvs run --secret key --config site,target=/run/secrets/key --image base -- true
prints 'listen 80 ' query '.[0].content' dvs config inspect site

echo '== they appear on every node, with their owner and mode'
prints "$word" dvs run --nodes 2 --place spread --read-only --tmpfs /run --secret key --image base -- sh -c 'cat /run/secrets/key | cat'
prints "$word" dvs run --secret key -- cat /run/secrets/key
dvs run -d --name app --nodes 1 --user app --secret source=key,target=own,uid=999,mode=0400 --secret key,mode=0400 \
    --config site,target=/etc/site.conf --image base -- sleep inf >/dev/null
check() { prints "listen 80 $word" dvs exec app -- cat /etc/site.conf /run/secrets/own; }
check
says 1 'Permission denied' dvs exec app -- cat /run/secrets/key
says 1 'Read-only' dvs exec -u 0 app -- sh -c 'echo x >/run/secrets/own'
dvs node restart --all >/dev/null
check
dvs restart app >/dev/null
check
says 125 'used by app' dvs secret rm key

echo '== a change rolls a service, and a rollback returns the old content'
dvs service create -q --name pool --update-monitor 0s --secret key base -- sleep inf >/dev/null
replica() { dvs exec "$(dvs ls -q -f name=pool)" -- cat /run/secrets/key; }
printf other | dvs secret create key2 - >/dev/null
dvs service update -q --secret-rm key --secret-add source=key2,target=key pool >/dev/null
prints other replica
dvs service rollback -q pool >/dev/null
prints "$word" replica

echo '== no output and no file on disk has the content'
dvs commit app committed >/dev/null
dvs cluster backup saved >/dev/null
{ dvs secret inspect key; dvs secret ls; dvs inspect app; dvs service inspect pool; dvs kv get --prefix .dvs/; dvs save committed; } >outputs
says 1 '' grep -rlF -D skip "$word" "$top"
dvs service rm pool >/dev/null
dvs stop app >/dev/null
prints 0 decrypted

echo '== a missing key is named'
mv "$DVS_STATE_DIR/secret-keys-1" "$top/keys"
says 125 'secret-keys-1' dvs start app
mv "$top/keys" "$DVS_STATE_DIR/secret-keys-1"
dvs rm app >/dev/null

echo '== compose'
cat >compose.yaml <<'END'
name: shop
services:
  app: {image: base, command: sleep inf, secrets: [key, token], configs: [{source: motd, target: /etc/motd}]}
secrets: {key: {external: true}, token: {environment: TOKEN}}
configs: {motd: {content: "hello\n"}}
END
export TOKEN=one
dvs up >/dev/null
prints "hello one$word" dvs exec shop-app -- cat /etc/motd /run/secrets/token /run/secrets/key
prints '' dvs diff
TOKEN=two
prints 'replace shop-app' dvs up
prints two dvs exec shop-app -- cat /run/secrets/token
dvs down >/dev/null
dvs secret rm key key2 >/dev/null
prints 0 decrypted

echo '== the example'
[ "$rootless" ] || prints 'key-v1 app first key-v2 app key-v1 second app' "$here/../../examples/secrets/run"
