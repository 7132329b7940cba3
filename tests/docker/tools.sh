# shellcheck shell=bash disable=SC2016,SC2154 # The containers' shells expand these; the fixtures set variables.
# Compose, Traefik, Testcontainers and the Dev Container CLI against dvs system service.
# shellcheck source=/dev/null
. "$here/../docker/fixtures.sh"
serve
make_base
provide base busybox:latest

echo '== Compose, and Traefik finding its neighbour'
take traefik "$tools/conda/bin/traefik" /lib64/ld-linux-x86-64.so.2
add_layer base traefik traefik
umoci config --image oci:traefik --config.entrypoint "$tools/conda/bin/traefik"
provide traefik traefik:3
rm -r traefik traefik.tar
cp -r "$here/../../examples/docker" shop
export DOCKER_SOCKET=$socket
compose() { docker compose --progress quiet --project-directory shop "$@"; }
compose up --build --wait
page() { curl -sf -H 'Host: site.localhost' "$(compose port proxy 80)"; }
eventually page
prints 'Hello from DVS' page
first=$(compose ps -q)
compose up --wait
prints "$(paste -sd ' ' <<<"$first")" compose ps -q
# Traefik learns of the new address from the events.
GREETING=Changed compose up --build --wait
has_changed() { [ "$(page)" = Changed ]; }
eventually has_changed
prints Changed compose exec -T site cat /www/index.html
says 1 'No such file' compose exec -T site ls /var/run/docker.sock
compose down -v
prints '' docker ps -aq
prints 'bridge host none' docker network ls --format '{{.Name}}'

echo '== Testcontainers'
pg=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | tail -n 1) pg=${pg%/bin/initdb}
take postgres "$pg"/bin/{postgres,initdb,psql} "$pg"/lib/{plpgsql,dict_snowball}.so "${pg/lib/share}" /usr/share/zoneinfo/UTC
install -d -o 999 -m 700 postgres/data
install /dev/stdin postgres/start <<'END'
#!/bin/sh -e
echo "$POSTGRES_PASSWORD" >/tmp/password
initdb --no-sync -U "$POSTGRES_USER" --pwfile /tmp/password -A md5 /data
echo 'host all all all md5' >>/data/pg_hba.conf
echo "create database $POSTGRES_DB" | postgres --single -F -D /data postgres
exec postgres -F -D /data -h 0.0.0.0 -k ''
END
add_layer base postgres postgres
umoci config --image oci:postgres --config.cmd /start --config.user app --config.env "PATH=$pg/bin:/bin" --config.volume /data
provide postgres postgres:17
# Stands in for the reaper's image: it acknowledges the filter once it has reached the API through its mounted socket.
take ryuk /usr/bin/curl
install /dev/stdin ryuk/serve <<'END'
#!/bin/sh -e
curl -sf --unix-socket /var/run/docker.sock http://docker/_ping
echo ' Started!'
exec nc -ll -p 8080 -e sh -c 'while read -r filter; do echo ACK; done'
END
add_layer base ryuk ryuk
umoci config --image oci:ryuk --config.cmd /serve
provide ryuk ryuk:1
# The machine may be a container, in which the library would look for a gateway.
export TESTCONTAINERS_CONNECTION_MODE=docker_host TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1
prints 42 as_user env "PYTHONPATH=$tools/python" RYUK_CONTAINER_IMAGE=ryuk:1 "PSQL=$pg/bin/psql" python3 - <"$here/../docker/database.py"
prints '' docker ps -aq -f ancestor=postgres:17
docker ps -aq | xargs -r docker rm -f >/dev/null

echo '== a dev container'
mkdir -p workspace/.devcontainer
printf '%s\n' 'FROM busybox' 'RUN echo built >/tool' >workspace/.devcontainer/Dockerfile
echo '{"build": {"dockerfile": "Dockerfile"}, "postCreateCommand": "cat /tool >created"}' >workspace/.devcontainer/devcontainer.json
chown -R --reference "$top" workspace
wrap devcontainer env "PATH=$tools/conda/bin:$PATH" "$tools/node/node_modules/.bin/devcontainer"
devcontainer up --workspace-folder workspace --buildkit never >up.json 2>up.log || die "$(cat up.log)"
holds '.outcome == "success"' cat up.json
prints built cat workspace/created
prints /workspaces/workspace devcontainer exec --workspace-folder workspace pwd
says 5 '' devcontainer exec --workspace-folder workspace sh -c 'exit 5'
