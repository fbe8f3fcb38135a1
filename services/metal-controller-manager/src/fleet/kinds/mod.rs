//! The types in which the fleet controller caches Nodes, MachinePools and Secrets. Machines are cached as
//! [`metal_api::Machine`].

mod node;
mod pool;

use std::collections::BTreeMap;

use api_types::{ObjectMeta, impl_object};
use client::resource::SECRETS;
use serde::Deserialize;

pub use node::{Health, Node, SHUTDOWN_ANNOTATION, TaintOwner, out_of_service_taint};
pub use pool::{Pool, RepairPolicy};

/// The namespace with the credentials of BMCs. This process may read no other Secrets.
pub const SECRET_NAMESPACE: &str = "corten-machines";

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Secret {
    pub metadata: ObjectMeta,
    /// The values are in base64.
    pub data: BTreeMap<String, String>,
}

impl_object!(Secret, SECRETS);

#[cfg(test)]
mod tests {
    use controller_testing::schemas::assert_fields_exist;

    use super::*;

    #[test]
    fn the_fields_that_are_read_exist() {
        assert_fields_exist::<Node>();
        assert_fields_exist::<Secret>();
    }
}
