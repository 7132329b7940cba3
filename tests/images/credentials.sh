# shellcheck shell=bash disable=SC2154 # run sets here.
# TLS, proxies and every way to authenticate.
make_base
start_registry 5000
start_registry 443 tls
start_registry 5443 tls auth
upload base library/base
echo bearer >mode
python3 "$here/front.py" 2>front.log &
eventually curl -s localhost:5001
forget() { dvs image prune --all >/dev/null; }
config=$HOME/.docker/config.json

echo '== private authorities, short names and proxies'
says 125 certs.d/docker.io/ca.crt dvs pull base
for registry in docker.io proxied.test localhost:5443; do trust $registry; done
prints docker.io/library/base:latest dvs pull -q base
forget
HTTPS_PROXY=http://localhost:5001 dvs pull -q proxied.test/library/base
grep -q 'CONNECT proxied.test:443' requests
forget
: >requests
HTTPS_PROXY=http://localhost:5001 HTTP_PROXY=http://localhost:5001 dvs pull -q localhost:5000/library/base
prints '' cat requests
says 125 DVS_INSECURE_REGISTRIES dvs pull plain.test:5000/library/base
DVS_INSECURE_REGISTRIES=other,plain.test:5000 dvs pull -q plain.test:5000/library/base

echo '== basic and bearer authentication'
printf '\xef\xbb\xbf{"other": 1}\r\n' >"$config"
for r in localhost:5443 localhost:5001; do
    forget
    says 125 "dvs login $r" dvs pull $r/library/base
    says 125 'rejects' dvs login -u me --password-stdin $r <<<wrong
    {
        dvs --debug login -u me --password-stdin $r <<<$'s3cret:word\r'
        DVS_LOG=trace dvs --debug pull $r/library/base
        dvs tag $r/library/base "$r/copy${r#*:}"
        DVS_LOG=trace dvs --debug push "$r/copy${r#*:}"
    } >>output 2>&1
    skopeo inspect --tls-verify=false --authfile "$config" "docker://$r/copy${r#*:}" >/dev/null
done
says 1 '' grep -r -e s3cret -e "$(printf me:s3cret | base64)" output "$DVS_STATE_DIR"
grep -q '^localhost:5002 .* None$' requests
says 1 '' grep -E '^localhost:5002 .*(Basic|Bearer)' requests
prints 600 stat -c %a "$config"
prints true query .removed dvs logout --json localhost:5443
prints '[1,["localhost:5001"]]' jq -c '[.other, (.auths | keys)]' "$config"
says 125 'denies' dvs pull localhost:5443/library/base
echo '{"auths": {"http://localhost:5001/v2/": {"identitytoken": "s3cret-refresh"}}}' >"$config"
dvs pull -q localhost:5001/library/base

echo "== late challenges, redirects and the registry's own words"
r=localhost:5001
dvs login -u me --password-stdin $r <<<s3cret:word
echo late >mode
forget
dvs pull -q $r/library/base
dvs build -q --push -t $r/late - <<<"FROM $r/library/base"
skopeo inspect --tls-verify=false docker://localhost:5000/late >/dev/null
echo quota >mode
says 125 '(the registry says: over quota : Bearer ***)' dvs pull $r/library/base
says 125 '(the registry says: manifest unknown)' dvs pull localhost:5000/library/base:none
echo alias >mode
jq '.auths["127.0.0.1:5001"] = .auths["localhost:5001"]' "$config" >new.json && mv new.json "$config"
forget
: >requests
prints 127.0.0.1:5001/base:latest dvs pull -q 127.0.0.1:5001/base
says 1 '' grep Basic requests
echo bearer >mode

echo '== mirrors'
forget
says 0 'Pulling docker.io/library/base:latest from localhost:5000' env DVS_REGISTRY_MIRRORS=localhost:5000/none,http://localhost:5000 dvs pull base
says 0 'Skipping the mirror localhost:5000' env DVS_REGISTRY_MIRRORS=localhost:5000/none dvs pull base
DVS_REGISTRY_MIRRORS=absent.test=localhost:5001/library dvs pull -q absent.test/base
prints 1 query 'map(.id) | unique | length' dvs images --json

echo '== a credential helper'
cat >/run/bin/docker-credential-file <<'END'
#!/bin/sh
echo "$*" >>helper-arguments
case $1 in
    store) cat >vault ;;
    get) grep -sF "$(cat)" vault || { echo 'credentials not found in native keychain'; exit 1; } ;;
    erase) rm vault ;;
esac
END
chmod +x /run/bin/docker-credential-file
echo '{"credsStore": "absent", "credHelpers": {"localhost:5443": "file"}}' >"$config"
says 125 docker-credential-absent dvs pull localhost:5001/library/base
prints me query .user dvs login --json -u me --password-stdin localhost:5443 <<<s3cret:word
prints '{"localhost:5443":{}}' jq -c .auths "$config"
dvs pull -q localhost:5443/library/base
dvs logout localhost:5443
says 125 denies dvs pull localhost:5443/library/base
prints 'store get erase get' cat helper-arguments
