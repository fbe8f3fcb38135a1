#!/usr/bin/env bash
# The stream of a netlink listing looks lazy, but the Rust crates read the whole listing before its first item, and keep
# room for it as long as the connection lives.
#
# Seen with rtnetlink 0.24.0 and netlink-proto 0.14.1.
#
# Expected: a program that looks at each of 100,000 routes and drops it needs a buffer of one datagram.
# Seen:     it holds tens of megabytes when the first route arrives, and over ten after the stream has been dropped.
#
# Why: the connection's task reads until the socket would block. The kernel makes the next part of a listing during each
# read, so that never happens before the end. The queues that take the messages do not shrink.
#
# Needs cargo, iproute2 and user namespaces. Fails if the behaviour has changed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "listing"
edition = "2024"

[dependencies]
futures-util = "0.3"
netlink-proto = "=0.14.1"
rtnetlink = "=0.24.0"
stats_alloc = "=0.1.10"
tokio = { version = "1", features = ["macros", "net", "rt"] }
TOML
cat >src/main.rs <<'RUST'
use futures_util::StreamExt;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static HEAP: &StatsAlloc<std::alloc::System> = &INSTRUMENTED_SYSTEM;

fn megabytes() -> usize {
    (HEAP.stats().bytes_allocated - HEAP.stats().bytes_deallocated) / 1_000_000
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    let request = rtnetlink::RouteMessageBuilder::<std::net::Ipv4Addr>::new().build();
    let mut routes = Box::pin(handle.route().get(request).execute());
    routes.next().await.unwrap().unwrap();
    let first = megabytes();
    let count = 1 + routes.count().await;
    println!("{count} {first} {}", megabytes());
}
RUST
CARGO_TARGET_DIR=target cargo build --quiet
for number in $(seq 0 99999); do
    echo "route add blackhole 10.$((number >> 16)).$((number >> 8 & 255)).$((number & 255))"
done >routes
read -r count first last < <(unshare --map-root-user --net sh -c 'ip -batch routes && target/debug/listing')
echo "$count routes: expected under 1 MB throughout, seen $first MB at the first route and $last MB afterwards"
[ "$count" = 100000 ] && [ "$first" -ge 20 ] && [ "$last" -ge 10 ] || { echo "the behaviour has changed"; exit 1; }
