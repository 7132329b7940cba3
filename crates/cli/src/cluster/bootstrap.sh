# Run by sh on the far host, after `machine`, `hash`, `size` and `role` were set.
umask 077;
fail() { echo "dvs-host failed $*"; exit 3; };
found=$(uname -sm);
[ "$found" = "Linux $machine" ] || fail "it is $found, and this dvs is for Linux $machine";
cache="${XDG_CACHE_HOME:-$HOME/.cache}/dvs";
dvs="$cache/dvs-$hash";
# Where AppArmor restricts user namespaces, only the package's copy has a profile.
grep -qsx 1 /proc/sys/kernel/apparmor_restrict_unprivileged_userns &&
    [ "$(sha256sum /usr/bin/dvs 2>/dev/null | cut -c1-64)" = "$hash" ] && dvs=/usr/bin/dvs;
[ -x "$dvs" ] || {
    part="$dvs.$$";
    why=$(mkdir -p "$cache" 2>&1 && touch "$part" 2>&1) || fail "cannot write to $cache: $why";
    trap "rm -f \"\$part\"" EXIT PIPE;
    echo "dvs-host need";
    head -c "$size" >"$part";
    sum=$(sha256sum "$part" 2>/dev/null | cut -c1-64);
    [ "$(wc -c <"$part")" -eq "$size" ] && [ "${sum:-$hash}" = "$hash" ] ||
        fail "the copy in $cache is not whole; is the disk full?";
    chmod 700 "$part";
    why=$("$part" version 2>&1) ||
        fail "dvs does not run there (use the static build, and a cache that is not noexec): $why";
    mv -f "$part" "$dvs" || fail "cannot write to $cache";
};
echo "dvs-host have $SSH_CONNECTION";
exec "$dvs" internal "$role";
