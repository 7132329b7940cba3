# shellcheck shell=bash disable=SC2154 # The caller sets top, and hosts.sh sets host_count.
# Gives each host of hosts.sh its own disk: an ext4 file system in the file $top/diskN, mounted as its state folder.
# A power cut shuts that file system down without a flush, so it loses what was not synced.
# Source this after hosts.sh and before any output, because it may skip the scenario.

for tool in mkfs.ext4 losetup fsfreeze fallocate nft python3; do
    command -v "$tool" >/dev/null || { echo "SKIPPED: hosts with their own disks need $tool"; exit; }
done
{ free_loop=$(losetup --find) && [ -b "$free_loop" ]; } 2>/dev/null || { echo 'SKIPPED: hosts with their own disks need loop devices'; exit; }
nft 'add table ip probe; delete table ip probe' 2>/dev/null || { echo 'SKIPPED: hosts with their own disks need nftables in the kernel'; exit; }

make_cluster_with_disks() { # HOSTS [DISK_SIZE]
    local host
    disk_size=${2:-512M}
    for host in $(seq "$1"); do wipe_disk "$host"; attach_disk "$host"; done
    make_cluster_with_default_lease "$1"
}

# Freezing or shutting down any other file system would stop the machine, so every such step checks this first.
is_attached() { [[ $(findmnt -rno SOURCE,FSTYPE --mountpoint "$top/state$1") = /dev/loop*' ext4' ]]; }
require_attached() { is_attached "$1" || die "the disk of host $1 is not attached"; }
attach_disk() { # HOST: mounts its disk, unless it is mounted
    if is_attached "$1"; then return; fi
    mkdir -p "$top/state$1"
    mount -t ext4 -o loop "$top/disk$1" "$top/state$1"
    chmod 700 "$top/state$1"
}
detach_disk() { # HOST: unmounts the disk of a host that is off, and keeps all edits
    [ ! -e "/run/netns/$1" ] || [ -z "$(pids "$1")" ] || die "host $1 is running"
    if ! is_attached "$1"; then return; fi
    sync -f "$top/state$1"
    shut_down_disks "$1"
    unmount_disk "$1"
}
shut_down_disks() { # HOST...
    local host folders=()
    for host; do if is_attached "$host"; then folders+=("$top/state$host"); fi; done
    python3 -IS - "${folders[@]}" <<'END'
import fcntl, os, struct, sys
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
for folder in sys.argv[1:]:
    fcntl.ioctl(os.open(folder, os.O_RDONLY), EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
END
    for host; do resume_disk "$host"; done
}
# Mount namespaces of other hosts' containers can keep the old mount, whose loop device may still write cached blocks.
# So the disk continues in a new file. The loop device frees itself with its last mount.
unmount_disk() {
    if ! is_attached "$1"; then return; fi
    umount --lazy "$top/state$1"
    copy_disk "disk$1" "disk$1"
}
copy_disk() { cp --sparse=always "$top/$1" "$top/$2.new" && mv "$top/$2.new" "$top/$2"; }

power_off() { # HOST...: all at one instant
    local host
    for host; do pids "$host"; done | xargs -r kill -STOP 2>/dev/null || true
    for host; do cable "$host" down; signal "$host" STOP; done
    shut_down_disks "$@"
    for host; do crash "$host"; unmount_disk "$host"; done
}
# A reboot empties the run folder, and its new boot id voids the copies' positions. A host with a wiped disk starts
# no daemon: remove it with `node rm`, then `join` it.
power_on() { # HOST...
    local host
    for host; do
        attach_disk "$host"
        cat "$top/run$host/nodes/n$host/log" >>"$top/earlier-log$host" 2>/dev/null || true
        rm -rf "$top/run$host" "$top/state$host"/replicas/*/position
        sync -f "$top/state$host"
        if [ "$(ls -A "$top/state$host")" = lost+found ]; then cable "$host" up; else boot "$host"; fi
    done
}

snapshot_disk() { # HOST: a crash-consistent copy, which replaces the host's previous one
    hang_disk "$1"
    copy_disk "disk$1" "snapshot$1"
    resume_disk "$1"
}
# These two need the host to be off.
restore_disk() { detach_disk "$1"; copy_disk "snapshot$1" "disk$1"; }
wipe_disk() {
    detach_disk "$1"
    rm -f "$top/disk$1"
    truncate -s "$disk_size" "$top/disk$1"
    mkfs.ext4 -q -b 4096 -i 4096 -m 0 -J size=8 "$top/disk$1"
}

fill_disk() {
    require_attached "$1"
    sync -f "$top/state$1"
    # Both commands end with ENOSPC. The first takes nearly all blocks without writing them.
    fallocate -l "$disk_size" "$top/state$1/ballast" 2>/dev/null || true
    cat /dev/zero >>"$top/state$1/ballast" 2>/dev/null || true
    sync -f "$top/state$1"
    (($(stat -fc %a "$top/state$1") < 16)) || die "the disk of host $1 did not fill up"
}
free_disk() { require_attached "$1"; rm "$top/state$1/ballast"; sync -f "$top/state$1"; }
# Writes block until the disk resumes or the power is cut. Reads continue.
hang_disk() { require_attached "$1"; fsfreeze --freeze "$top/state$1"; }
resume_disk() { if is_attached "$1"; then fsfreeze --unfreeze "$top/state$1" 2>/dev/null || true; fi; }

# Partitions drop packets silently, and outlast a reboot.
cut_one_way() { # FROM TO
    at "$2" nft "add table ip from$1; add chain ip from$1 input { type filter hook input priority 0; };
        add rule ip from$1 input ip saddr 10.77.0.$1 drop"
}
cut_pair() { cut_one_way "$1" "$2"; cut_one_way "$2" "$1"; }
heal_pair() {
    at "$1" nft "add table ip from$2; delete table ip from$2"
    at "$2" nft "add table ip from$1; delete table ip from$1"
}

# tests/images/run calls this at every exit.
remove_disks() {
    local host hosts=()
    for host in $(seq "${host_count:-0}"); do
        resume_disk "$host"
        if [ -e "/run/netns/$host" ]; then hosts+=("$host"); fi
    done
    # A daemon that stops removes its containers' cgroups. The power cut ends whatever does not stop.
    for host in "${hosts[@]}"; do
        signal "$host" CONT
        at "$host" timeout -s KILL 20 dvs node stop --all --force >/dev/null 2>&1 || true
    done
    power_off "${hosts[@]}"
    for host in "$top"/state?*; do if is_attached "${host##*/state}"; then umount --lazy "$host"; fi; done
}
