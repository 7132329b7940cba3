#!/bin/sh
# Every guest for an ordinary user, each away from its home. The uml guest formats a disk and reads it after a restart.
set -eu
trap 'dvs node stop --all --force >/dev/null' EXIT
dvs node start --count 2 >/dev/null
echo text >file
dvs run --vos wasi --instances 2 -- cat.wat file
dvs run --vos native --place spread -- probe read file
dvs run -d --name box --vos uml --place spread --disk data:16m -- sh -ec '
    if mount /dev/ubda /mnt 2>/dev/null; then exec cat /mnt/file; fi
    mkfs.ext4 -q /dev/ubda && mount /dev/ubda /mnt && cp file /mnt && echo formatted' >/dev/null
dvs wait box >/dev/null
dvs start box >/dev/null
dvs wait box >/dev/null
dvs logs box
dvs rm box >/dev/null
dvs volume rm data >/dev/null
