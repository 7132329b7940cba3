# shellcheck shell=bash
# Unpacks the upstream sources of the Debian package $1 into the folder $2, from the host's own Debian mirror.
# The package lists go to the current folder, so the host's apt configuration stays as it is.
set -euo pipefail
mkdir -p lists/partial
# shellcheck disable=SC2016 # apt expands these.
apt-get indextargets --format 'deb-src $(REPO_URI) $(RELEASE) main' 'Label: Debian' | sort -u >sources.list
apt=(apt-get -qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists"
    -o "Dir::Cache=$PWD")
"${apt[@]}" update
"${apt[@]}" source --download-only "$1"
mkdir -p "$2.part"
tar -xf "$1"_*.orig.tar.?z -C "$2.part" --strip-components 1 --no-same-owner
mv "$2.part" "$2"
