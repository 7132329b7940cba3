# shellcheck shell=bash
# Formats, names and archives, with the images of other tools, and those tools with ours.
make_base
start_registry 5000
r=localhost:5000
umoci insert --image oci:base --tag two --whiteout /srv/gone
upload two gzip:1
upload two docker:1 --format v2s2
skopeo copy -q --dest-compress-format zstd oci:oci:two oci:zstd:two
skopeo copy -q --preserve-digests --dest-tls-verify=false oci:zstd:two docker://$r/zstd:1
says 0 tar+zstd skopeo inspect --raw --tls-verify=false docker://$r/zstd:1
for format in gzip docker zstd; do
    prints old dvs run -q --image $r/$format:1 -- ls /srv
    says 0 Deleted: dvs rmi $r/$format:1
    prints '' stored
done

echo '== buildah, and an index of two platforms'
buildah() { command buildah --root "$PWD/buildah" --runroot "$PWD/buildah-run" --storage-driver vfs "$@" >/dev/null; }
mkdir context
printf '%s\n' "FROM $r/gzip:1" 'RUN echo native >/which' 'CMD cat /which' >context/Dockerfile
buildah bud -q --tls-verify=false --isolation chroot -t built context
umoci config --image oci:base --tag foreign --architecture s390x
buildah manifest create list
buildah manifest add list oci:oci:foreign
buildah manifest add list containers-storage:localhost/built
buildah manifest push -q --all --tls-verify=false list docker://$r/multi
says 125 'only for: linux/s390x' dvs pull --platform linux/riscv64 $r/multi
dvs pull -q --platform linux/s390x $r/multi
says 125 'linux/s390x does not run' dvs run --image $r/multi
prints native dvs run -q --pull always --image $r/multi
prints 1 query length dvs images --json --filter dangling=true
prints 1 query '.deleted | length' dvs image prune --json

echo '== tags, digests and shared layers'
says 0 'Already exists' dvs pull $r/gzip:1
says 0 'up to date' dvs pull $r/gzip:1
prints 3 grep -c ^layers/ <(stored)
digest=$(query .Digest skopeo inspect --tls-verify=false docker://$r/docker:1)
prints "$digest" query .digest dvs pull --json "$r/docker@$digest"
says 125 'not found' dvs pull $r/gzip:2
says 125 'no image is called' dvs run --pull never --image $r/zstd:1
says 125 'lower case' dvs pull Upper
id=$(dvs images -q $r/multi)
dvs tag "$id" mine:1
says 125 'several tags' dvs rmi "$id"
prints "Untagged: $r/multi:latest" dvs rmi $r/multi
says 0 Downloading script -qec "stty cols 100 rows 24; TERM=xterm dvs pull $r/zstd:1" /dev/null

echo '== skopeo and crun use what we push'
printf '%s\n' "FROM $r/docker:1" 'RUN mv /srv/old /srv/new && chown app /srv/new' 'CMD ls /srv /srv/new; stat -c %u /srv/new' >context/Dockerfile
dvs build -q -t $r/ours context
says 0 Pushed dvs push $r/ours
says 0 'Already exists' dvs push $r/ours
prints "$(query .Digest skopeo inspect --tls-verify=false docker://$r/ours)" query .digest dvs push --json $r/ours
skopeo copy -q --src-tls-verify=false docker://$r/ours oci:theirs:ours
umoci unpack --image theirs:ours bundle
jq '.process.terminal = false | del(.linux.resources, .process.rlimits) | .mounts |= map(select(.type != "cgroup"))' bundle/config.json >config.json
mv config.json bundle
expected='/srv: new  /srv/new: deep file 999'
# crun refuses a hybrid cgroup layout even when it manages none.
prints "$expected" unshare --mount sh -c 'mount -t tmpfs none /sys/fs/cgroup && crun --cgroup-manager disabled run -b bundle ours'

echo '== archives'
id=$(dvs images -q $r/ours)
dvs save -o saved.tar $r/ours
dvs save mine $r/ours | gzip >both.tar.gz
skopeo copy -q docker-archive:saved.tar oci-archive:oci.tar:from/oci:1
skopeo copy -q oci-archive:saved.tar docker-archive:docker.tar:from/docker:1
for format in oci docker; do
    dvs image prune --all --build-cache >/dev/null
    prints "Loaded image: from/$format:1" dvs load -q -i $format.tar
    prints "$expected" dvs run --image from/$format:1
done
prints "Loaded image: mine:1 Loaded image: $r/ours:latest" dvs load -q <both.tar.gz
prints "$id" dvs images -q $r/ours
says 0 "Loaded image ID: sha256:$id" dvs load -i theirs
jq '.manifests += [{mediaType: .manifests[0].mediaType, size: 2, digest: "sha256:\("0" * 64)",
    annotations: {"io.containerd.manifest.subject": .manifests[0].digest}}]' theirs/index.json >index.json
mv index.json theirs
says 0 "Loaded image ID: sha256:$id" dvs load -q -i theirs
says 125 'no index.json' dvs load -i layer.tar
says 125 'cut' dvs load < <(head -c 100000 saved.tar)
