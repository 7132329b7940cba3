# shellcheck shell=bash source=/dev/null disable=SC2154 # run sets here and top.
# Runs the commands of the tutorial on three hosts, and compares their output with the page.
. "$here/../failover/hosts.sh"
declare -A numbers=([a]=1 [b]=2 [c]=3)
make_hosts 3
mkdir a b c
# shellcheck disable=SC2016 # The script expands these.
install /dev/stdin /run/bin/scp <<<'#!/bin/sh
cp "$1" "../${2%:}"'

squeeze() { tr -s ' \n' '  ' | sed 's/ $//'; }
matches() {
    local pattern
    pattern=$(squeeze <<<"$expected" | sed 's/[][*?\\]/\\&/g; s/ \?… \?/*/g')
    (cd "$name" && at "${numbers[$name]}" bash -ec "$command") </dev/null >output 2>&1 || return
    # shellcheck disable=SC2053 # It is a pattern.
    [[ -z $expected || $(squeeze <output) = $pattern ]]
}
run_command() {
    echo "$name\$ $command"
    case $command in
        poweroff*) pull_plug "${numbers[$name]}" ;;
        # These show a state that the cluster reaches a little later.
        *' --cluster' | *' ls' | *' status' | curl*) (eventually matches) || die "it printed: $(<output)" ;;
        *) matches || die "it printed: $(<output)" ;;
    esac
}

command='' count=0
while IFS= read -r line; do
    if [[ $line =~ ^([abc])\$\ (.*) ]]; then
        next=("${BASH_REMATCH[@]}")
        [ -z "$command" ] || run_command
        name=${next[1]} command=${next[2]} expected='' count=$((count + 1))
    else
        expected+=$line$'\n'
    fi
done < <(awk '/^```/ { is_inside = $0 == "```console"; next } is_inside' "$here/../../docs/guides/tutorial.md")
((count > 20)) || die "the tutorial has only $count commands"
run_command
