mod hotplug;
mod machines;
mod readers;
mod uses;

use device_api::Device;
use tempfile::TempDir;

use crate::fixture::Tree;

fn machine() -> (TempDir, Tree) {
    let folder = tempfile::tempdir().unwrap();
    let tree = Tree::new(folder.path()).unwrap();
    (folder, tree)
}

fn device(tree: &Tree, address: &str) -> Device {
    crate::scan(tree.root()).into_iter().find(|device| device.address == address).expect(address)
}

fn nodes(device: &Device) -> Vec<&str> {
    device.nodes.iter().map(|node| node.path.as_str()).collect()
}

fn reason(device: Device) -> Option<String> {
    device.problem.map(|problem| problem.reason)
}
