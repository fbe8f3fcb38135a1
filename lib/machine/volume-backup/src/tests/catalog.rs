//! Tests of the origins and pins of backups, of previous keys, and of a read-only repository.
//!
//! A backup's *origin* is an object that names its cluster and holds its claim's template. A *pin* protects a backup
//! from pruning. The tests identify each backup by its time in seconds. `round_trip(second, bytes)` makes a backup,
//! and checks that it uploads about that many bytes and can be restored. A new volume has `2 * PART` bytes of data.

use storage_api::UNKNOWN_CLUSTER;

use super::*;

async fn names(volume: &Volume) -> Vec<String> {
    volume.repository.bucket.list("", |name, _| Some(name.to_owned())).await.unwrap()
}

#[tokio::test]
async fn a_backup_names_its_cluster_and_claim_unless_an_earlier_release_has_made_it() {
    let volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    volume.round_trip(2, 0).await;
    let bucket = &volume.repository.bucket;
    bucket.delete(&format!("manifests/{}.from.{}", id(1), origin().cluster)).await.unwrap();
    let listed = volume.repository.list().await.unwrap();
    assert_eq!([&listed[0].cluster, &listed[1].cluster], [UNKNOWN_CLUSTER, &origin().cluster]);
    assert_eq!(volume.repository.claim_template(&id(1)).await.unwrap(), None);
    assert_eq!(volume.repository.claim_template(&id(2)).await.unwrap(), origin().claim);
    assert!(volume.restore(1).await.unwrap() == volume.content());
    // An earlier release prunes only the manifest. The leftover origin is not listed as a backup, and the next pruning
    // removes it.
    bucket.delete(&format!("manifests/{}", id(2))).await.unwrap();
    assert_eq!(volume.times().await, [1]);
    volume.prune(1, 1).await.unwrap();
    assert!(!names(&volume).await.iter().any(|name| name.contains(".from.")));
}

#[tokio::test]
async fn backups_that_are_pinned_or_in_use_stay_whole() {
    let volume = Volume::new().await;
    let mut contents = Vec::new();
    for second in 0..4 {
        volume.write_random(0, PART);
        volume.back_up(&id(second)).await.unwrap();
        contents.push(volume.content());
    }
    volume.repository.pin(&id(0)).await.unwrap();
    assert!(volume.repository.pin(&id(9)).await.unwrap_err().is_not_found());
    volume.repository.prune(&id(3), Retention::last(1), &[id(1)]).await.unwrap();
    assert_eq!(volume.times().await, [0, 1, 3]);
    assert!(volume.restore(0).await.unwrap() == contents[0] && volume.restore(1).await.unwrap() == contents[1]);
    volume.repository.unpin(&id(0)).await.unwrap();
    volume.prune(3, 1).await.unwrap();
    // One manifest, its origin and the packs of two segments are left.
    assert_eq!((volume.times().await, names(&volume).await.len()), (vec![3], 4));
}

#[tokio::test]
async fn a_previous_key_reads_but_does_not_write() {
    let mut volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    let former = volume.repository.clone();
    volume.settings.encryption_key = [2; 32];
    volume.settings.previous_encryption_keys = vec![[3; 32], [1; 32]];
    volume.repository = Repository::new(&volume.settings).unwrap();
    // The new backup shares no pack with the old one, so it does not depend on the previous key.
    volume.round_trip(2, 2 * PART).await;
    assert!(volume.restore(1).await.unwrap() == volume.content());
    assert_eq!(volume.repository.claim_template(&id(1)).await.unwrap(), origin().claim);
    assert!(matches!(former.about(&id(2)).await, Err(Error::WrongKey(_))));
}

#[tokio::test]
async fn a_read_only_repository_restores_and_changes_nothing() {
    let mut volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    volume.round_trip(2, 0).await;
    let before = names(&volume).await;
    volume.repository = Repository::new(&Backups { read_only: true, ..volume.settings.clone() }).unwrap();
    assert!(volume.restore(1).await.unwrap() == volume.content());
    for outcome in [
        volume.back_up(&id(3)).await.map(drop),
        volume.prune(2, 1).await,
        volume.repository.pin(&id(1)).await,
        volume.repository.unpin(&id(1)).await,
    ] {
        assert!(matches!(outcome, Err(Error::ReadOnly)), "{outcome:?}");
    }
    assert_eq!(names(&volume).await, before);
}
