//! Builds the PersistentVolumeClaim for a restore whose target claim does not exist yet. All functions are pure.

use apimachinery::quantity::Quantity;
use serde_json::{Value, json};
use volume_backup::About;

use super::Error;
use super::objects::{Claim, ClaimState};
use super::plan::{Restore, annotations, quantity, restorable_class};

/// Builds the claim as it was at the time of the backup, so that tools such as Helm recognize it as theirs. If the
/// backup has no template of the claim, default values are used.
pub(super) fn build(state: &ClaimState, name: &Claim, request: &Restore, about: &About) -> Result<Value, Error> {
    let mut template = request.template.clone().unwrap_or_default();
    // A node has written the template, and must not be able to steer the provisioning through it.
    template.sanitize();
    if name.name != request.backup.claim {
        // This is a copy beside the original. Operators and deployment tools must not adopt it.
        template.labels.clear();
        template.annotations.clear();
    }
    if template.access_modes.is_empty() {
        template.access_modes.push("ReadWriteOnce".to_owned());
    }
    if !fits(&template.storage, about) {
        template.storage = quantity(about.bytes);
    }
    let former_class = Some(template.storage_class_name.as_str()).filter(|class| !class.is_empty());
    let class = restorable_class(state, request.class.as_deref().or(former_class))?;
    template.annotations.extend(annotations(request));
    Ok(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "namespace": name.namespace,
            "name": name.name,
            "labels": template.labels,
            "annotations": template.annotations,
        },
        "spec": {
            "accessModes": template.access_modes,
            "storageClassName": class,
            "volumeMode": about.format.volume_mode(),
            "resources": {"requests": {"storage": template.storage}},
        },
    }))
}

/// Returns true if a request for the quantity `storage` gives a volume that can hold the backup.
fn fits(storage: &str, about: &About) -> bool {
    let Ok(requested) = Quantity::parse(storage) else { return false };
    let Ok(requested) = u64::try_from(requested.value()) else { return false };
    about.format.size_for(requested).is_ok_and(|bytes| bytes >= about.bytes)
}

#[cfg(test)]
mod tests {
    use storage_api::{DRIVER, Format, RESTORE_ANNOTATION, SELECTED_NODE};

    use super::*;

    const BACKUP: &str = "n1/shop/data/old/20260102T030405Z";

    /// Restores a backup of 16 MiB, whose claim has requested `storage`, into the claim `name`.
    fn restore(name: &str, storage: &str, class: Option<&str>) -> Result<Value, Error> {
        let template = json!({"labels": {"app": "db"}, "annotations": {"owner": "helm", SELECTED_NODE: "n9"},
            "storageClassName": "fast", "accessModes": ["ReadWriteOncePod"], "storage": storage});
        let template = serde_json::from_value(template).unwrap();
        let request = Restore {
            backup: BACKUP.parse().unwrap(),
            node: None,
            class: class.map(str::to_owned),
            replaces: None,
            template,
        };
        let classes = ["fast", "slow"].map(|name| json!({"metadata": {"name": name}, "provisioner": DRIVER}));
        let state = ClaimState { classes: classes.into(), ..ClaimState::default() };
        let name = Claim { namespace: "shop".to_owned(), name: name.to_owned() };
        build(&state, &name, &request, &About { format: Format::Ext4, bytes: 16 << 20 })
    }

    #[test]
    fn a_claim_comes_back_as_it_was() {
        let claim = restore("data", "10Mi", None).unwrap();
        assert_eq!(claim["metadata"]["labels"], json!({"app": "db"}));
        assert_eq!(claim["metadata"]["annotations"], json!({"owner": "helm", RESTORE_ANNOTATION: BACKUP}));
        // The request stays at 10Mi, because provisioning rounds it up to 16 MiB, which is enough for the backup.
        let spec = json!({"accessModes": ["ReadWriteOncePod"], "storageClassName": "fast", "volumeMode": "Filesystem",
            "resources": {"requests": {"storage": "10Mi"}}});
        assert_eq!(claim["spec"], spec);
    }

    #[test]
    fn a_copy_has_no_owner_and_the_command_can_choose_its_class() {
        let claim = restore("copy", "", Some("slow")).unwrap();
        assert_eq!(claim["metadata"]["labels"], json!({}));
        assert_eq!(claim["metadata"]["annotations"], json!({RESTORE_ANNOTATION: BACKUP}));
        assert_eq!(claim["spec"]["storageClassName"], "slow");
        assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "16Mi");
    }
}
