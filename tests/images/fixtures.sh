# shellcheck shell=bash
# Makes images from the host's own programs, and starts registries. The benchmark uses this too.

take() { # ROOT PATH...: copies files of the host, with the libraries that they need
    mkdir -p "$1"
    { find -L "${@:2}" -type f \( -perm -100 -o -name '*.so' \) -exec ldd {} + 2>/dev/null || true; } |
        sed -n 's|^\t[^/]*\(/[^ ]*\) (.*|\1|p' | sort -u | xargs cp -rLu --preserve=timestamps --parents -t "$1" "${@:2}"
}
make_base() { # makes the OCI layout oci:base, with busybox and the user app
    take base /bin/busybox
    mkdir -p base/{etc,root,home/app,usr/lib,srv/old/deep}
    mkdir -m 1777 base/tmp
    busybox --list | grep -vx busybox | while read -r name; do ln -s busybox "base/bin/$name"; done
    ln -s usr/lib base/link
    printf '%s\n' root:x:0:0::/root:/bin/sh app:x:999:998::/home/app:/bin/sh >base/etc/passwd
    printf '%s\n' root:x:0: app:x:998: staff:x:50:app >base/etc/group
    echo old | tee base/srv/{gone,old/file,old/deep/file} >base/home/app/seed
    chown -R 999:998 base/home/app
    chmod 750 base/home/app
    umoci init --layout oci
    umoci new --image oci:empty
    add_layer empty base base
    umoci config --image oci:base --config.cmd sh
}
add_layer() { # FROM TO FOLDER
    tar -cf layer.tar -C "$3" .
    umoci raw add-layer --image "oci:$1" --tag "$2" layer.tar
}
load() { skopeo copy -q "oci:oci:$1" "docker-archive:$1.tar:$1" && dvs load -q <"$1.tar" >/dev/null; }
upload() { skopeo copy -q --dest-tls-verify=false "${@:3}" "oci:oci:$1" "docker://localhost:5000/$2"; }

start_registry() { # PORT [tls [auth]]: all registries serve the same storage
    local tls='' auth=''
    if [ "${2:-}" ]; then
        [ -e tls.crt ] || make_certificates
        tls=', tls: {certificate: tls.crt, key: tls.key}'
    fi
    if [ "${3:-}" ]; then
        htpasswd -Bbn me s3cret:word >users
        auth='auth: {htpasswd: {realm: test, path: users}}'
    fi
    printf '%s\n' 'version: 0.1' "storage: {filesystem: {rootdirectory: $PWD/storage}}" "http: {addr: '127.0.0.1:$1'$tls}" "$auth" >"registry-$1.yaml"
    docker-registry serve "registry-$1.yaml" >"registry-$1.log" 2>&1 &
    timeout 60 sh -c "until ss -Hltn sport = $1 | grep -q .; do sleep 0.05; done"
}
make_certificates() {
    local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2)
    "${new[@]}" -subj /CN=authority -keyout ca.key -out ca.crt 2>/dev/null
    "${new[@]}" -subj /CN=registry -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=DNS:localhost,DNS:registry-1.docker.io,DNS:proxied.test 2>/dev/null
}
trust() { install -D -m 644 ca.crt "$HOME/.docker/certs.d/$1/ca.crt"; }

serve_repository() { # serves git://127.0.0.1/app.git, with the tag v1, the branch next and a submodule
    local git=(git -c user.name=test -c user.email=test@localhost)
    mkdir -p repositories/{app.git/server,library.git}
    printf '[safe]\ndirectory = *\n' >gitconfig
    GIT_CONFIG_GLOBAL=$PWD/gitconfig "$(git --exec-path)/git-daemon" --export-all --listen=127.0.0.1 --base-path=repositories 2>git.log &
    (
        cd repositories/library.git || exit
        echo library >code
        git init -qb main && git add . && "${git[@]}" commit -qm first
        cd ../app.git || exit
        echo 1 | tee version >server/main
        chmod +x server/main
        printf 'FROM base\nCOPY . /app\n' | tee Dockerfile >server/Dockerfile
        ln -s /etc outside
        git init -qb main && git add . && "${git[@]}" commit -qm first && "${git[@]}" tag -am first v1
        echo 2 >version
        "${git[@]}" commit -qam second
        git checkout -qb next
        eventually git ls-remote git://127.0.0.1/library.git
        git submodule -q add git://127.0.0.1/library.git library
        "${git[@]}" commit -qm third
        git checkout -q main 2>/dev/null
    )
}
