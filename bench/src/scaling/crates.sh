# shellcheck shell=bash
# Makes the folder $1 a Rust package with its dependencies vendored.
set -euo pipefail
mkdir -p "$1.part"/{src,.cargo}
cd "$1.part"
cat >Cargo.toml <<'END'
[package]
name = "sample"
edition = "2021"

[workspace]

[dependencies]
base64 = "=0.22.1"
bytes = "=1.10.1"
indexmap = "=2.9.0"
itertools = "=0.14.0"
regex = "=1.11.1"
semver = "=1.0.26"
serde_json = "=1.0.140"
END
echo 'fn main() { println!("{}", serde_json::json!(regex::escape("a.b"))); }' >src/main.rs
cargo vendor --quiet >/dev/null
printf '[source.crates-io]\nreplace-with = "vendor"\n[source.vendor]\ndirectory = "vendor"\n' >.cargo/config.toml
mv "$1.part" "$1"
