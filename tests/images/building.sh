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
says 0 '1 linux 4' inside 'cat report'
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

echo '== failures'
says 3 $'why\ndvs: standard input, line 2: RUN failed with exit code 3' steps 'RUN echo why; exit 3' -q
says 125 'line 2: --mount=type=ssh: this type is not supported' steps 'RUN --mount=type=ssh true'
says 125 'line 2: ../secret is not found' steps 'COPY ../secret /'
says 125 'line 2: escape is not found' steps 'COPY escape /'
says 125 'excluded by .dockerignore' steps 'COPY src/notes.log /'
says 125 'need a directory' steps 'COPY src/*.c /file'
says 125 'depends on itself' steps 'COPY --from=0 /bin /x'
says 125 'wrong digest' steps "ADD --checksum=$id http://localhost:8000/src/a.c /"
printf 'FROM base\nRUN touch /file; echo started; sleep 600\n' >context/Dockerfile
dvs build context 2>log &
eventually grep -x started log
kill -9 $!
eventually holds '. == []' dvs node ls --json
dvs image prune --all --build-cache >/dev/null
prints '' stored
