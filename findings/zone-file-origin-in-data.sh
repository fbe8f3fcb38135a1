#!/usr/bin/env bash
# In a zone file, a lone `@` stands for the origin (RFC 1035, section 5.1). The crate `domain` of NLnet Labs reads it so
# only as the owner. In the data of a record it becomes a label, without an error.
#
# Seen with domain 0.12.3, beside dnspython 2.7.0.
#
# Expected: `www CNAME @` and `@ MX 10 @` in example.org point to example.org., as dnspython reads them.
# Seen:     both point to @.example.org., a name that does not exist.
#
# Needs cargo and pip. Fails if the behaviour has changed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
printf '%s\n' '$ORIGIN example.org.' 'www 60 IN CNAME @' '@ 60 IN MX 10 @' >src/zone
cat >Cargo.toml <<'TOML'
[package]
name = "origin"
edition = "2024"

[dependencies]
domain = { version = "=0.12.3", default-features = false, features = ["zonefile"] }
TOML
cat >src/main.rs <<'RUST'
use domain::zonefile::inplace::{Entry, Zonefile};

fn main() {
    for entry in Zonefile::from(include_str!("zone")) {
        if let Entry::Record(record) = entry.unwrap() {
            println!("{}", record.data());
        }
    }
}
RUST
python3 -m pip install --quiet --disable-pip-version-check --target . dnspython==2.7.0 2>/dev/null
expected=$(python3 -c '
import dns.zone
for _, _, data in dns.zone.from_file("src/zone", relativize=False, check_origin=False).iterate_rdatas():
    print(data)' | paste -sd,)
seen=$(CARGO_TARGET_DIR=target cargo run --quiet | paste -sd,)
echo "dnspython: $expected"
echo "domain:    $seen"
[ "$expected" = "example.org.,10 example.org." ] && [ "$seen" = "@.example.org.,10 @.example.org." ] ||
    { echo "the behaviour has changed"; exit 1; }
