# shellcheck shell=bash source=/dev/null disable=SC2016,SC2154,SC2317 # Guests expand their own variables, run sets here and top, and functions are passed by name.
# Runs page.js, or the script $4 of this folder, with three hosts. Screenshots go to target/screenshots.
. "$here/../web/common.sh"
if ! CHROMIUM=$(command -v chromium) || [ ! -d "$here/../web/node_modules" ]; then
    echo 'SKIPPED: the page needs chromium, and ./test ci page'
    exit
fi
make_base
make_cluster_with_default_lease 3
provide base
# The browser gets a network of its own, because it drops its requests whenever an interface changes.
ip netns add browser && ip -n browser link set lo up
{ declare -f; declare -p top host_count; } >functions.sh
export CHROMIUM HUB=/proc/$$/ns/net TMPDIR=$top
DVS_RUN_DIR=$top/run1 DVS_STATE_DIR=$top/state1 nsenter --net=/run/netns/browser node "$here/../web/${4:-page.js}" "${@:5}"
