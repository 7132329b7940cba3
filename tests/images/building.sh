# shellcheck shell=bash disable=SC2016 # Dockerfiles and the containers' shells expand these.
make_base
load base
mkdir -p context/{src/skipped,overlay/link}
for file in src/{a.c,b.c,notes.log,keep.log,skipped/x} overlay/link/library; do echo "$file" >"context/$file"; done
ln -s /etc/hostname context/escape
tar -cJf context/pack.tar.xz -C context --owner 5 src/a.c
printf '**/*.log\r\n!src/keep.log\r\nsrc/skipped\r\n' >context/.dockerignore
echo hidden-value >secret
busybox httpd -f -p 127.0.0.1:8000 -h context &
eventually curl -s localhost:8000
cat >context/Dockerfile <<'END'
# syntax=docker/dockerfile:1
ARG BASE=base
FROM never-pulled AS unused

FROM --platform=$BUILDPLATFORM ${BASE} AS builder
ARG VERSION=1 TARGETOS
WORKDIR /out
COPY src/*.c ./
RUN --mount=type=cache,target=/cache --mount=type=secret,id=token --mount=source=src,target=/src \
    # The cache mount counts the executions.
    echo x >>/cache/runs && \
    echo $VERSION $TARGETOS $(wc -l </cache/runs) $(wc -c </run/secrets/token) $(ls /src) >report
RUN <<EOF
#!/bin/awk -f
BEGIN { print "awk" >"script" }
EOF
RUN cat <<ONE >one && cat <<'TWO' >two
$VERSION
ONE
$VERSION
TWO

FROM base AS parent
ONBUILD ENV INHERITED=yes
FROM parent
ENV NAME="two words"
LABEL title=$NAME
COPY --from=builder --chown=app:staff --chmod=750 /out /out
COPY overlay /
COPY <<EOF /tmp/note
"$NAME" $INHERITED
EOF
ADD pack.tar.xz http://localhost:8000/src/b.c /added/
SHELL ["/bin/sh", "-ec"]
RUN rm -r /srv/old; mkdir /srv/old; echo 1 >/srv/old/new; ln /srv/old/new /srv/twin; echo >>/etc/hosts
USER app
RUN ["touch", "/home/app/seed", "/home/app/made"]
END
build() { dvs build -q -t app --secret id=token,src=secret "$@" context; }
inside() { dvs run --image app -- sh -c "$1"; }

echo '== all instructions'
id=$(build)
prints '1 linux 1 13 a.c b.c keep.log awk 1 $VERSION "two words" yes' inside 'cd /out; cat report script one two /tmp/note'
prints '999:50:750 0:0:1777 0:0:644 5:0:644 0:0:600 999:998:644 999:998:644' \
    inside 'stat -c %u:%g:%a /out/a.c /tmp /usr/lib/library /added/src/a.c /added/b.c /home/app/*'
prints 'new 2' inside 'ls /srv/old; stat -c %h /srv/twin; echo -n $VERSION'
prints 'two words' query '.[0].Config.Labels.title' dvs image inspect app
says 1 '' grep -r hidden-value "$DVS_STATE_DIR"
prints '' find "$DVS_STATE_DIR/images/layers" -name cache -o -name secrets -o -name hosts -o -name .dvs-script

echo '== the cache'
touch -d yesterday context/src/a.c
echo changed >context/src/notes.log
sed -i '1s/^/\xef\xbb\xbf/; s/$/\r/' context/Dockerfile
prints "$id" build
build --target builder --build-arg VERSION=2
says 0 '2 linux 2' inside 'cat report'
echo changed >context/src/keep.log
build --target builder
says 0 '1 linux 3' inside 'cat report'
build --target builder --no-cache
says 0 '1 linux 1' inside 'cat report'
build --target builder --build-arg VERSION=3 --no-cache-filter parent
says 0 '3 linux 2' inside 'cat report'
build --target builder --no-cache-filter builder
says 0 '1 linux 1' inside 'cat report'
holds '.[] | select(.cache == "build") | .bytes > 0' dvs system df --json
holds '.reclaimed_bytes > 0' dvs system prune --json
holds 'all(.bytes == 0)' dvs system df --json
build --target builder
says 0 '1 linux 1' inside 'cat report'

echo '== RUN on three nodes'
steps() { printf 'FROM base\n%s\n' "$1" | dvs build -t app -f - "${@:2}" context; }
steps 'RUN for i in 1 2 3 4 5 6; do /bin/sh -c "readlink /proc/self/ns/pid >/srv/node$i" & done; wait' --nodes 3 --place spread
[ "$(inside 'sort -u /srv/node? | wc -l')" -ge 2 ]
prints 6 inside 'cat /srv/node? | wc -l'

echo '== the forms of BuildKit; dockerfiles.txt has many more'
mkdir -p site/{tmp,home/app}
touch site/{tmp/a,home/app/b,1+2}
tar -cf context/implied.tar -C site tmp/a home/app/b
cp site/1+2 context
steps 'ENV MODE=image
ENTRYPOINT ["false"]
ENTRYPOINT []
ARG MODE
ADD implied.tar http://localhost:8000/1%2B2 /
COPY --chown=app: --chmod=+x src/*.c /last
COPY --chown=:staff --exclude=*.c src /some
COPY --parents overlay/./link/* src/a.c /parents/
RUN --mount=type=cache,target="/a b" echo $MODE $http_proxy >/seen
RUN mkdir /usr/bin && ln /seen /usr/bin/seen' --build-arg MODE=flag --build-arg HTTP_PROXY=proxy 2>log
grep -q 'src/b.c replaces /src/a.c' log
prints 'flag proxy src/b.c /1+2 /parents/link/library /parents/src/a.c /some/keep.log 0:0:1777 999:998:750 999:0:755 0:50:755' \
    inside 'cat /usr/bin/seen /last; find /1* /parents /some -type f | sort; stat -c %u:%g:%a /tmp /home/app /last /some'

echo '== git'
serve_repository
url=git://127.0.0.1/app.git
commit=$(git -C repositories/app.git rev-parse v1^0)
(umask 077 && steps "ADD --checksum=${commit:0:12} $url#$commit /old
ADD --keep-git-dir $url#next /next
COPY --from=named main /named" -q --build-context "named=$url#:server")
prints '1 library 1 644 755' inside 'cat /old/version /next/library/code /named; stat -c %a /old/version /named; test -d /next/.git -a ! -e /old/.git'
dvs build -q -t app -f server/Dockerfile $url
prints 2 inside 'cat /app/version'
says 125 "not ${commit:0:12}" steps "ADD --checksum=${commit:0:12} $url /x"
says 125 'no folder outside' steps "ADD $url#main:outside /x"
says 125 'lies outside' dvs build -f outside/passwd $url
says 125 'not a branch' steps "ADD $url#--all /x"
says 125 'cannot use your ssh keys' steps 'ADD git@127.0.0.1:app.git /x'
git config --global url.$url.insteadOf git://127.0.0.1/private.git
dvs build -q git://127.0.0.1/private.git
says 125 'git fetch failed' steps 'ADD git://127.0.0.1/private.git /x'

echo '== flags of docker build'
id=$(steps '' --progress quiet --load --rm --provenance=false --iidfile "$HOME/id" --metadata-file "$HOME/metadata" 2>&1)
prints "$id" cat "$HOME/id"
prints "$id" jq -r '."containerimage.config.digest"' "$HOME/metadata"
says 0 '--cache-to has no effect' steps '' -q --cache-to type=inline
for flag in --ssh=default --squash --sbom=true --add-host=a:1 --output=folder; do
    says 125 "${flag%%=*} is not supported" steps '' "$flag"
done
says 125 'src is not found' dvs build - <<<$'FROM base\nCOPY src /'

echo '== an image and a folder of one name'
mkdir app
prints found inside 'echo found'
cp -a base/. app
says 0 'using the folder' inside 'test ! -e /etc/absent'

echo '== failures'
says 3 $'why\ndvs: standard input, line 2: RUN failed with exit code 3' steps 'RUN echo why; exit 3' -q
says 125 'line 2: --mount=type=ssh: this type is not supported' steps 'RUN --mount=type=ssh true'
says 125 'line 2: ../secret is not found' steps 'COPY ../secret /'
says 125 'line 2: escape is not found' steps 'COPY escape /'
says 125 'excluded by .dockerignore' steps 'COPY src/notes.log /'
says 125 'target is not found' steps 'COPY target/*.jar /app.jar'
says 125 'size is not supported' steps 'RUN --mount=type=tmpfs,target=/m,size=1m true'
says 125 'depends on itself' steps 'COPY --from=0 /bin /x'
says 125 'wrong digest' steps "ADD --checksum=$id http://localhost:8000/src/a.c /"
printf 'FROM base\nRUN touch /file; echo started; sleep 600\n' >context/Dockerfile
dvs build context 2>log &
eventually grep -x started log
kill -9 $!
eventually holds '. == []' dvs node ls --json
dvs image prune --all --build-cache >/dev/null
prints '' stored
