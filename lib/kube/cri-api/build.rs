//! Compiles the `.proto` files with protox, so that building needs no `protoc`.

use std::error::Error;

const PROTOS: &[&str] = &[
    "proto/runtime.proto",
    "proto/containerd/types.proto",
    "proto/containerd/content.proto",
    "proto/containerd/diff.proto",
    "proto/containerd/events.proto",
    "proto/containerd/images.proto",
    "proto/containerd/leases.proto",
    "proto/containerd/namespaces.proto",
    "proto/containerd/snapshots.proto",
];

/// Plugin and podresources APIs. These also get servers, for the kubelet and for test plugins.
const PLUGINS: &[&str] = &[
    "proto/csi.proto",
    "proto/pluginregistration.proto",
    "proto/kubelet/device_plugin.proto",
    "proto/kubelet/dra.proto",
    "proto/kubelet/dra_health.proto",
    "proto/kubelet/pod_resources.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    // This also writes an incomplete file for the imported CRI, which the next step replaces.
    let peer_pulls = protox::compile(["proto/corten/peer_pulls.proto"], ["proto"])?;
    tonic_prost_build::configure().extern_path(".runtime.v1", "crate::v1").compile_fds(peer_pulls)?;
    let descriptors = protox::compile(PROTOS, ["proto"])?;
    tonic_prost_build::configure().build_server(false).compile_fds(descriptors)?;
    tonic_prost_build::configure().compile_fds(protox::compile(PLUGINS, ["proto"])?)?;
    Ok(())
}
