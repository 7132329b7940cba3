#!/bin/sh
# The uml guest of the example: reports what it sees of the other guests, then writes to ext4 on its disk.
set -eu
echo "uml sees of the others: $(cat ../*/*.txt | grep -vc uml) files, $(pgrep -cf 'gateway|wasi|gzip') processes"
mkfs.ext4 -q /dev/ubda
mount /dev/ubda /mnt
while sleep 0.5; do
    date >>/mnt/dates
    sync
    wc -l </mnt/dates
done
