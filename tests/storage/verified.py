"""fio writes and verifies a file on one node, then verifies it on another."""
import os
import shutil

import nodes

WORKLOADS = [
    '--rw=write --bs=1m --ioengine=psync',
    '--rw=randwrite --bsrange=1k-64k --ioengine=psync --fsync=64',
    '--rw=randwrite --bs=16k --ioengine=libaio --iodepth=16 --direct=1',
    '--rw=randwrite --bs=4k --ioengine=mmap',
]


def main(megabytes):
    # All are placed first: fio makes a System V segment, after which new programs are kept together.
    pairs = [nodes.workers(2) for _ in WORKLOADS]
    for number, (workload, pair) in enumerate(zip(WORKLOADS, pairs)):
        command = f'fio --name=fio{number} --size={megabytes}m --verify=crc32c --verify_fatal=1 {workload}'
        for worker, task in zip(pair, ['--do_verify=1', '--verify_only']):
            # A placed program that executes another one stays on its node.
            worker.begin(os.execv, shutil.which('fio'), [*command.split(), task])
            said, _ = worker.process.communicate()
            assert worker.process.returncode == 0 and b'READ:' in said, f'{command} {task}: {said.decode()}'
    print(f'{len(WORKLOADS)} workloads of {megabytes} MB')


nodes.run(main)
