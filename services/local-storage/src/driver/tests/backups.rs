//! Tests of the driver's part in backups and restores. The crate `volume-backup` tests the transfers.
//!
//! The test node has two disks for volumes: the default disk `DATA`, and a second disk `OLD`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::http::{Method, StatusCode};
use axum::routing::{any, get};
use parking_lot::Mutex;
use storage_api::{BackupId, BackupStatus, Backups, Bucket, ClaimTemplate, Retention, Spec};
use tokio::sync::{Notify, RwLock};

use super::*;

/// A minimal S3 server.
#[derive(Default)]
struct Server {
    objects: Mutex<BTreeMap<String, Bytes>>,
    /// A test write-locks this to stall the requests for volume data (`packs/`).
    gate: RwLock<()>,
    /// Notified when a request stalls.
    waiting: Notify,
    /// While this is true, all requests for objects fail with 403.
    refuses: Mutex<bool>,
}

/// Starts a server with the bucket `b`, and reopens the driver so that it keeps one backup of each volume there.
async fn with_bucket(lab: &mut Lab) -> &'static Server {
    let server: &Server = Box::leak(Box::default());
    let list = async |Query(query): Query<BTreeMap<String, String>>| {
        let objects = server.objects.lock();
        let found = objects.iter().filter(|(key, _)| key.starts_with(&query["prefix"]));
        let entries =
            found.map(|(key, bytes)| format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", bytes.len()));
        format!("<ListBucketResult>{}</ListBucketResult>", entries.collect::<String>())
    };
    let object = async |Path(key): Path<String>, method: Method, body: Bytes| {
        if key.starts_with("packs/") && server.gate.try_read().is_err() {
            server.waiting.notify_one();
            drop(server.gate.read().await);
        }
        let mut objects = server.objects.lock();
        match method {
            _ if *server.refuses.lock() => Err(StatusCode::FORBIDDEN),
            Method::GET => objects.get(&key).cloned().ok_or(StatusCode::NOT_FOUND),
            Method::PUT => Ok(objects.insert(key, body).unwrap_or_default()),
            _ => Ok(objects.remove(&key).unwrap_or_default()),
        }
    };
    let routes = axum::Router::new().route("/b/", get(list)).route("/b/{*key}", any(object));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authority = listener.local_addr().unwrap().to_string();
    tokio::spawn(async { axum::serve(listener, routes).await });
    let s3 = Bucket {
        uses_tls: false,
        authority,
        region: "r".to_owned(),
        name: "b".to_owned(),
        prefix: String::new(),
        access_key: "a".to_owned(),
        secret_key: "s".to_owned(),
        ca: None,
        path_style: true,
    };
    lab.settings.backups = Some(Backups {
        schedule: String::new(),
        retention: Retention::last(1),
        read_only: false,
        encryption_key: [1; 32],
        previous_encryption_keys: Vec::new(),
        s3,
    });
    lab.reopen().await;
    server
}

/// Returns the record with which to request a new volume of 16 MiB from a backup.
fn restored(id: &str, disk: &str, backup: &BackupId) -> Record {
    Record { source: Some(Source::Backup(backup.clone())), ..volume(id, disk, Format::Ext4, 16) }
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_backup_is_recorded_and_restored_only_in_its_namespace() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        assert_fails(lab.driver.back_up("a", None).await, Code::FailedPrecondition, "no bucket");
        // With all of DATA kept free, new volumes are refused there, but a backup's temporary snapshot is not.
        lab.settings.keep_free_percent = 100;
        let server = with_bucket(lab).await;
        write(&lab.start("a").await.unwrap().join("file"), b"then");
        let claim_template = Some(ClaimTemplate { storage: "16Mi".to_owned(), ..ClaimTemplate::default() });
        let spec = Spec { claim_template, cluster_uid: Some("1a2b".to_owned()), ..Spec::default() };
        lab.driver.record_origin("a", &spec).await;
        // A spec from an earlier release lacks both fields, and must not clear the recorded values.
        lab.driver.record_origin("a", &Spec::default()).await;
        // "now" and "later" identify requests for a backup. The status keeps the last request that has succeeded.
        let first = lab.driver.back_up("a", Some("now".into())).await.unwrap();
        write(&lab.content("a"), b"next");
        let second = lab.driver.back_up("a", None).await.unwrap();
        assert_eq!((second.request.as_deref(), &second.failure), (Some("now"), &None));
        // A failed backup is recorded, even across a restart, and does not replace the last successful backup.
        *server.refuses.lock() = true;
        lab.driver.back_up("a", Some("later".into())).await.unwrap_err();
        *server.refuses.lock() = false;
        lab.assert_no_leftovers();
        lab.reopen().await;
        let status = lab.driver.record(Kind::Volume, "a").unwrap().backup;
        assert!(status.failure.is_some() && status.last == second.last && status.request == second.request);
        assert_eq!(lab.driver.record(Kind::Volume, "a").unwrap().claim_template, spec.claim_template);

        // The retention is one backup, so pruning deletes the first backup, but only once it is no longer in use.
        let pruned = first.last.unwrap();
        let last = second.last.unwrap();
        lab.driver.prune(&last, std::slice::from_ref(&pruned)).await.unwrap();
        // This object is named `manifests/BACKUP.from.CLUSTER`. The ID of the cluster is `.1a2b`, as its name is empty.
        assert!(server.objects.lock().contains_key(&format!("manifests/{pruned}.from..1a2b")));
        lab.driver.prune(&last, &[]).await.unwrap();
        assert_fails(lab.driver.create(restored("b", OLD, &pruned)).await, Code::NotFound, "no backup");
        // The backup belongs to the namespace `shop`, and the default claim has another (empty) namespace.
        let foreign = Record { claim_ref: ClaimRef::default(), ..restored("b", OLD, &last) };
        assert_fails(lab.driver.create(foreign).await, Code::PermissionDenied, "its own namespace, shop");
        assert_fails(lab.driver.create(restored("b", DATA, &last)).await, Code::ResourceExhausted, "available, but");
        lab.create(restored("b", OLD, &last)).await;
        lab.start("b").await.unwrap();
        assert_eq!(lab.read("b"), "next");
        lab.stop("b").await;
        check_file_system(lab, Kind::Volume, "b");
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_volume_leaves_the_backups_of_another_volume_of_its_name_alone() {
    run(async |lab| {
        let server = with_bucket(lab).await;
        lab.create(volume("a", DATA, Format::Block, 16)).await;
        lab.driver.back_up("a", None).await.unwrap();
        // A crash has kept the first backup out of the record.
        let forget = |record: &Record| Record { backup: BackupStatus::default(), ..record.clone() };
        lab.driver.update(Kind::Volume, "a", forget).await.unwrap();
        lab.driver.back_up("a", None).await.unwrap();

        // A restored store has the volume created again.
        lab.driver.delete(Kind::Volume, "a").await.unwrap();
        lab.create(volume("a", DATA, Format::Block, 16)).await;
        let before = server.objects.lock().clone();
        for _ in 0..2 {
            assert_fails(lab.driver.back_up("a", None).await, Code::Internal, "backups of another volume");
        }
        assert_eq!(*server.objects.lock(), before);
        server.objects.lock().clear();
        lab.driver.back_up("a", None).await.unwrap();
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_backup_label_that_a_restore_has_removed_is_remembered_across_restarts() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Block, 16)).await;
        for (generation, scheduled_backups, is_lost) in [(5, true, false), (3, false, true), (4, true, false)] {
            lab.driver.record_backup_label("a", &Spec { scheduled_backups, ..Spec::default() }, generation).await;
            lab.reopen().await;
            assert_eq!(lab.driver.record(Kind::Volume, "a").unwrap().lost_backup_label().is_some(), is_lost);
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_stalled_transfer_blocks_no_other_operation_and_can_be_cancelled() {
    run(async |lab| {
        let server = with_bucket(lab).await;
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        let last = lab.driver.back_up("a", None).await.unwrap().last.unwrap();
        let gate = server.gate.write().await;
        let driver = Arc::clone(&lab.driver);
        // While a restore is stalled, another volume can be used. The restore is then cancelled by dropping its future.
        tokio::select! {
            ended = driver.create(restored("b", DATA, &last)) => panic!("{ended:?}"),
            () = async {
                server.waiting.notified().await;
                write(&lab.start("a").await.unwrap().join("file"), b"more");
            } => {}
        }
        // This deletion waits for the lock on `b`, which the cancelled restore releases only after its cleanup.
        lab.driver.delete(Kind::Volume, "b").await.unwrap();
        lab.assert_no_leftovers();
        // While a backup is stalled, its volume can be stopped and deleted.
        let (ended, ()) = tokio::join!(driver.back_up("a", None), async {
            server.waiting.notified().await;
            lab.stop("a").await;
            lab.driver.delete(Kind::Volume, "a").await.unwrap();
            drop(gate);
        });
        assert_fails(ended, Code::NotFound, "does not have volume a");
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_backup_needs_no_room_for_a_second_copy_and_yields_when_the_disk_fills() {
    run(async |lab| {
        let server = with_bucket(lab).await;
        lab.create(volume("a", DATA, Format::Block, 512)).await;
        lab.start("a").await.unwrap();
        shell(&lab.root, "dd if=/dev/zero of=pods/a bs=1M count=512 oflag=direct");
        write(&lab.content("a"), b"then");
        // Another file takes all but 450 MiB of the disk, which is too little for a full copy of the volume's 512 MiB.
        shell(&lab.root, "fallocate -l $(($(df -m --output=avail var | tail -1) - 450))M var/neighbour");
        let first = lab.driver.back_up("a", None).await.unwrap().last;

        write(&lab.content("a"), b"next");
        let gate = server.gate.write().await;
        let (ended, ()) = tokio::join!(lab.driver.back_up("a", None), async {
            server.waiting.notified().await;
            fill(&lab.root.join("var"));
        });
        assert_fails(ended, Code::Unavailable, "the temporary snapshot was deleted");
        // No block is shared any more, so the volume can be overwritten on the full disk.
        write(&lab.content("a"), &vec![1; 32 << 20]);
        assert_eq!(lab.driver.record(Kind::Volume, "a").unwrap().backup.last, first);

        drop(gate);
        shell(&lab.root, "truncate -s 0 var/neighbour");
        assert_ne!(lab.driver.back_up("a", None).await.unwrap().last, first);
        lab.assert_no_leftovers();
    });
}
