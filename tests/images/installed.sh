# shellcheck shell=bash disable=SC2016,SC2154 # make expands its own variables; run sets here.
# An installed binary runs a three-node build and pulls an image, while the checkout is hidden.
mount -t tmpfs none "$here/../.."

mkdir project
for number in 1 2 3 4 5 6; do echo "int part$number(void) { return $number; }" >"project/part$number.c"; done
echo 'int part1(void), part6(void); int main(void) { return part1() + part6(); }' >project/main.c
printf 'program: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\t$(CC) -o $@ $^\n' >project/Makefile
[ -z "$rootless" ] || chown -R 1234:1235 project
env -C project dvs run --nodes 3 --place spread --stats -- make -sj6 2>stats
prints 2 grep -cE '^dvs: n[23]: [1-9][0-9]* programs? placed' stats
says 7 '' project/program

make_base
start_registry 5000
upload base base:1
prints localhost:5000/base:1 dvs pull -q localhost:5000/base:1
prints old dvs run --pull never --image localhost:5000/base:1 -- cat /srv/gone
