# shellcheck shell=bash
# Prints the rows that scenario.rs reads: milliseconds COMMAND... | as WAY FIGURE
as() { sed "s/^/$1\t$2\t/"; }
milliseconds() { local start=${EPOCHREALTIME/./}; "$@" >/dev/null; echo "$((${EPOCHREALTIME/./} - start))e-3"; }
