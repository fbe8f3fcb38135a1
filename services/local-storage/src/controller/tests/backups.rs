//! Tests the fields of a LocalVolume's spec that the controller maintains for the volume's backups.

use api_types::{Meta as _, Object as _};
use serde_json::json;
use storage_api::{BackupId, LocalVolume, RESTORE_ANNOTATION, Spec};

use super::world::{CLAIM, CLASS, OTHER, SHOP, World, claim, run_scenario};
use crate::controller::kinds::{Claim, Namespace, Node};

async fn settled_spec(world: &World, name: &str) -> Spec {
    world.settle().await;
    world.cluster.get::<LocalVolume>("", name).unwrap().spec
}

#[test]
fn a_volume_names_its_cluster_and_follows_the_metadata_of_its_claim() {
    run_scenario("Delete", async |world| {
        let name = world.create_bound_claim(SHOP).await;
        let metadata = json!({"labels": {"app": "db", "old": "1"}, "annotations": {"owner": "helm"}});
        world.cluster.patch(Claim::RESOURCE, SHOP, CLAIM, &json!({"metadata": metadata}));
        world.settle().await;
        world.cluster.patch(Claim::RESOURCE, SHOP, CLAIM, &json!({"metadata": {"labels": {"old": null}}}));
        let spec = settled_spec(world, &name).await;
        let expected = json!({"labels": {"app": "db"}, "annotations": {"owner": "helm"}, "storageClassName": CLASS,
            "accessModes": [], "storage": "1Gi"});
        assert_eq!(json!(spec.claim_template), expected);
        assert_eq!(spec.cluster_uid.unwrap(), world.cluster.get::<Namespace>("", "kube-system").unwrap().uid());
    });
}

#[test]
fn a_backup_is_in_use_while_a_claim_or_a_volume_waits_for_it() {
    run_scenario("Delete", async |world| {
        let name = world.create_bound_claim(SHOP).await;
        // The ID of a backup has the form `node/namespace/claim/volume/time`.
        let backup = |day: u8| format!("a/shop/data/{name}/2026010{day}T000000Z").parse::<BackupId>().unwrap();
        // These claims stay unbound, because their class does not exist. The claim in `OTHER` is not allowed to restore
        // a backup of `SHOP`, so backup 2 does not count as in use.
        for (namespace, day) in [(SHOP, 1), (OTHER, 2)] {
            let mut copy = claim(namespace, "copy");
            copy["metadata"]["annotations"] = json!({RESTORE_ANNOTATION: backup(day)});
            copy["spec"]["storageClassName"] = "later".into();
            world.cluster.create(Claim::RESOURCE, copy);
        }
        // Backup 3 is restored into the bound claim, on node `b`. That node is deleted, so the restore never finishes.
        world.cluster.delete(Node::RESOURCE, "", "b");
        world.start_replacement(json!({"backup": backup(3)}));
        assert_eq!(settled_spec(world, &name).await.backups_in_use, [backup(1), backup(3)]);
        world.cluster.delete(Claim::RESOURCE, SHOP, "copy");
        world.cluster.delete(LocalVolume::RESOURCE, "", "new");
        assert_eq!(settled_spec(world, &name).await.backups_in_use, []);
    });
}
