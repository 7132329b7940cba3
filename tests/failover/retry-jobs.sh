#!/bin/sh
# A build for the tests of --retry-lost, in the working directory. "prepare" writes its sources, and "run" builds them
# with a recursive make while xargs checksums them. Every job waits halfway for the file "go". "check" tests the results.
set -eu
jobs='1 2 3 4'
case $1 in
    prepare)
        mkdir sub started
        for job in $jobs; do echo "int f$job(void) { return $job; }" >"sub/$job.c"; done
        echo 'int f1(void), f2(void), f3(void), f4(void); int main(void) { return f1() + f2() + f3() + f4(); }' >sub/main.c
        cat >Makefile <<'END'
all: program sums
program: ; $(MAKE) -C sub
sums: ; +sh retry-jobs.sh checksums
END
        cat >sub/Makefile <<'END'
sum: 1.o 2.o 3.o 4.o; cc -o $@ main.c $^
%.o: %.c; sh ../retry-jobs.sh compile $*
END
        ;;
    run)
        exec make -j5 >make.log ;;
    checksums)
        echo "$jobs" | xargs -n1 -P4 /bin/sh "$0" checksum | sort >sums ;;
    compile)
        echo unfinished >"$2.o"
        echo $$ >>"../started/compile$2"
        until [ -e ../go ]; do sleep 0.2; done
        cc -c "$2.c" ;;
    checksum)
        echo $$ >>"started/checksum$2"
        until [ -e go ]; do sleep 0.2; done
        cksum "sub/$2.c" ;;
    check)
        [ "$(sub/sum || echo $?)" = 10 ]
        cksum sub/?.c | sort | cmp - sums
        # Some jobs ran twice, each under one pid.
        [ "$(cat started/* | wc -l)" -gt 8 ]
        [ "$(sort -u started/* | wc -l)" = 8 ] ;;
esac
