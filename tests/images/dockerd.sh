# shellcheck shell=bash disable=SC2154 # run sets top.
# Starts dockerd from the folder $DVS_TEST_DOCKERD, which tests/images/peer has filled, and points the docker command at it.
# $dockerd_bridge is "none" by default.
[ "${DVS_TEST_DOCKERD:-}" ] || { echo 'SKIPPED: a comparison with Docker needs DVS_TEST_DOCKERD; see tests/images/peer'; exit; }
export PATH=$PATH:$DVS_TEST_DOCKERD/bin DOCKER_HOST=unix:///run/peer.sock DOCKER_CONFIG=$top/docker-config
mkdir "$DOCKER_CONFIG"
jq -n '{cliPluginsExtraDirs: [env.DVS_TEST_DOCKERD + "/plugins"]}' >"$DOCKER_CONFIG/config.json"
echo '{}' >daemon.json
cgroup=${top##*/}
# The pid namespace ends all that dockerd starts. containerd creates a folder in /opt.
unshare --pid --fork --mount-proc --kill-child sh -c 'mount -t tmpfs none /opt && exec "$@"' - \
    dockerd --config-file daemon.json --host "$DOCKER_HOST" --data-root "$top/docker" --cgroup-parent "/$cgroup" \
    --bridge "${dockerd_bridge-none}" --iptables=false --ip6tables=false --ip-forward=false >dockerd.log 2>&1 &
dockerd=$!
stop_dockerd() {
    pkill -P "$dockerd" || true
    wait "$dockerd" || true
    find /sys/fs/cgroup -depth -type d \( -path "*/$cgroup" -o -path "*/$cgroup/*" \) -delete
}
trap 'stop_dockerd; finish' EXIT
