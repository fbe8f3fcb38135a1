//! `cortenctl get layers` lists the driver layers of machines. A layer is a signed add-on image with kernel modules or
//! tools, such as NVIDIA's driver, which a machine mounts over its system.

use machine_api::v1::{Layer, LayersRequest};

use crate::connect::Client;
use crate::output::Rows;

pub(super) const HEADING: &[&str] = &["NAME", "STATE", "KERNEL", "SIZE BYTES", "SHA256", "SOURCE", "MESSAGE"];
/// Enough digits of a hash to tell two builds apart.
const DIGITS: usize = 12;

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |layer: Layer| {
        let state = layer.state().as_str_name().trim_start_matches("LAYER_STATE_").to_lowercase();
        // The size and the hash describe the mounted image. Without a hash no image is mounted, so no size is shown.
        let size = if layer.sha256.is_empty() { String::new() } else { layer.size_bytes.to_string() };
        let sha256 = layer.sha256.chars().take(DIGITS).collect();
        vec![layer.name, state, layer.kernel, size, sha256, layer.source, layer.message]
    };
    Ok(client.layers(LayersRequest {}).await?.into_inner().layers.into_iter().map(row).collect())
}
