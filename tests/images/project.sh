# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# examples/images on three hosts. Only the first reaches the registry, which serves Debian's programs under the names
# and with the conventions of Docker Hub's images.
make_base
start_registry 5000
start_registry 443 tls
trust docker.io
publish() { # NAME TAG CONFIGURATION...
    add_layer base "$1" "$1"
    umoci config --image "oci:$1" "${@:3}"
    upload "$1" "library/$1:$2"
}

pg=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | tail -n 1) pg=${pg%/bin/initdb}
take postgres "$pg"/bin/{postgres,initdb,pg_isready} "$pg"/lib/{plpgsql,dict_snowball}.so "${pg/lib/share}" /usr/share/zoneinfo/UTC
install -d -o 999 postgres/var/run/postgresql
install /dev/stdin postgres/entrypoint <<'END'
#!/bin/sh -e
if [ "$(id -u)" = 0 ]; then
    chown -R app "$PGDATA"
    exec su app -c "PATH=$PATH exec /entrypoint $*"
fi
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --no-sync -U postgres --pwfile "$POSTGRES_PASSWORD_FILE" -A "$POSTGRES_HOST_AUTH_METHOD"
    echo "host all all all $POSTGRES_HOST_AUTH_METHOD" >>"$PGDATA/pg_hba.conf"
fi
exec "$@" -h 0.0.0.0
END
publish postgres 17 --config.entrypoint /entrypoint --config.cmd postgres --config.stopsignal SIGINT \
    --config.env "PATH=$pg/bin:/bin" --config.env PGDATA=/var/lib/postgresql/data --config.volume /var/lib/postgresql/data

take nginx /usr/sbin/nginx
mkdir -p nginx/{etc/nginx/conf.d,var/{lib,log}/nginx,run}
ln -s /dev/stdout nginx/var/log/nginx/access.log
ln -s /dev/stderr nginx/var/log/nginx/error.log
echo 'daemon off; user app; events {} http { include conf.d/*.conf; }' >nginx/etc/nginx/nginx.conf
publish nginx latest --config.cmd nginx --config.stopsignal SIGQUIT

library=$(python3 -c 'import os; print(os.path.dirname(os.__file__))')
take python /usr/bin/python3 "$library"/{*.py,collections,email,encodings,html,http,importlib,re,urllib}
publish python 3-slim --config.cmd python3

# The first host is the scenario's own namespace, whose loopback device has the registry.
. "$here/../hosts.sh"
make_hosts 0
dvs node start --listen 10.77.0.100 >/dev/null
dvs cluster update --lost-after 1m >/dev/null
for host in 2 3; do
    add_host $host
    dvs node token | on $host node join --token-file - >/dev/null
done
eventually holds 'map(select(.reached)) | length == 3' on 2 node ls --json

echo '== the second host gets the images from the first'
cp -r "$here/../../examples/images" project
cd project || exit
echo 'services: {app: {place: spread}}' >compose.override.yaml
says 125 'DB_PASSWORD is not set' on 2 diff
export DB_PASSWORD=s3cret
says 1 'create visits-web' on 2 diff
for image in postgres:17 nginx python:3-slim; do dvs pull -q $image; done
says 0 'Pulling postgres:17 from node n1' on 2 up
visit() { eventually on 2 exec visits-web -- test -e /run/nginx.pid; at 2 curl -sS 127.0.0.1:8080; }
prints 'visit 1' visit
prints '[3,3,3]' query 'map(.nodes | length)' on 2 ls --json
eventually at 2 sh -c 'dvs logs visits-web | grep GET'
prints 1000:400 on 2 exec visits-app -- stat -c %u:%a /run/secrets/password
says 1 'Read-only' on 2 exec -u 0 visits-app -- touch /run/secrets/password
prints '' on 2 diff
says 1 'replace visits-db' at 2 env DB_PASSWORD=other dvs diff
says 0 "another node's copy" on 3 pull visits-app

echo '== a new image replaces its container, and the data stays'
sed -i 's/visit {visit}/guest {visit}/' app/visits.py
prints 'keep visits-db replace visits-app keep visits-web' on 2 up --build
on 2 down
on 2 up
prints 'guest 2' visit
at 2 env -u DB_PASSWORD dvs down -v
says 1 '' grep -r s3cret "$top/state2"
