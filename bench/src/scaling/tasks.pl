# 24 CPU-bound tasks of 0.4 s on $WORKERS forked workers. Usage: tasks.pl calibrate|one|fork
use strict;
use warnings;

sub spin { my $total = 0; $total += $_ & 3 for 1 .. shift; return }
sub task { return spin(int($ENV{LOOPS_PER_SECOND} * 0.4)) }

if ($ARGV[0] eq 'calibrate') {
    spin(20_000_000);
    print int(20_000_000 / (times)[0]), "\n";
} elsif ($ARGV[0] eq 'one') {
    task();
} else {
    for (1 .. $ENV{WORKERS}) {
        next if fork // die "fork: $!";
        task() for 1 .. 24 / $ENV{WORKERS};
        exit;
    }
    $? and die "a worker ended with status $?" while wait > 0;
}
