# Builds a program of $1 files from nothing, again and again until the file `stop` is there. Nothing is tried twice:
# a failed compiler or a wrong sum ends it. Prints the number of each build, which is also in the file `built`.
set -e
printf 'p: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\t@cc -o $@ $^\n%%.o: %%.c\n\t@cc -O1 -c $<\n' >Makefile
round=0
until [ -e stop ]; do
    round=$((round + 1)) declared='' sum=0
    for i in $(seq "$1"); do
        printf '#include <stdio.h>\nint f%d(void) { return %d; }\n' "$i" $((i * round)) >"f$i.c"
        declared="$declared int f$i(void);" sum="$sum + f$i()"
    done
    printf '#include <stdio.h>\n%s int main() { printf("%%d", %s); }\n' "$declared" "$sum" >main.c
    rm -f ./*.o p
    make -s -j4
    [ "$(./p)" = $((round * $1 * ($1 + 1) / 2)) ]
    echo $round | tee -a built
done
