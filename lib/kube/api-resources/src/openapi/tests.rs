use super::*;
use std::collections::BTreeMap;

const STATUS: &[Subresource] = &[Subresource::part("status")];
const POD: &[Subresource] = &[
    Subresource::handler("log", &[Verb::Get]),
    Subresource::handler("exec", &[Verb::Get, Verb::Create]).with_body("", "v1", "PodExecOptions"),
    Subresource::handler("eviction", &[Verb::Create]).with_body("policy", "v1", "Eviction"),
];

fn sample() -> Vec<Row<'static>> {
    let core = Row {
        group: "",
        version: "v1",
        plural: "pods",
        kind: "Pod",
        namespaced: true,
        verbs: Verb::ALL,
        subresources: POD,
        return_deleted_object: false,
        custom: None,
    };
    vec![
        Row { return_deleted_object: true, ..core },
        Row { plural: "nodes", kind: "Node", namespaced: false, subresources: &[], ..core },
        Row { group: "apps", plural: "deployments", kind: "Deployment", subresources: STATUS, ..core },
        Row {
            group: "authorization.k8s.io",
            plural: "subjectaccessreviews",
            kind: "SubjectAccessReview",
            namespaced: false,
            verbs: &[Verb::Create],
            subresources: &[],
            ..core
        },
    ]
}

fn documents() -> BTreeMap<String, Value> {
    let texts = Descriptions::unpack();
    let rows = sample();
    let chunks = rows.chunk_by(|a, b| a.group == b.group);
    chunks.map(|rows| (group_version(rows[0].group, rows[0].version), openapi(&texts, rows))).collect()
}

pub(super) fn assert_closed(document: &Value) {
    let mut found = Vec::new();
    aggregated::references(document, &mut found);
    assert!(!found.is_empty());
    for target in found {
        assert!(document.pointer(target.trim_start_matches('#')).is_some(), "{target}");
    }
}

#[test]
fn v3_has_what_kubectl_requires() {
    let documents = documents();
    assert_eq!(documents.keys().collect::<Vec<_>>(), ["api/v1", "apis/apps/v1", "apis/authorization.k8s.io/v1"]);
    documents.values().for_each(assert_closed);
    let apps = &documents["apis/apps/v1"];
    let patch = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert_eq!(patch["x-kubernetes-action"], "patch");
    assert_eq!(
        patch["x-kubernetes-group-version-kind"],
        json!({"group": "apps", "version": "v1", "kind": "Deployment"})
    );
    assert!(
        patch["parameters"].as_array().unwrap().iter().any(|p| p["name"] == "fieldValidation" && p["in"] == "query")
    );
    assert!(patch["requestBody"]["content"].get("application/strategic-merge-patch+json").is_some());
    let schemas = &apps["components"]["schemas"];
    assert_eq!(
        schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"],
        json!([{"group": "apps", "version": "v1", "kind": "Deployment"}])
    );
    let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(
        (&containers["x-kubernetes-patch-strategy"], &containers["x-kubernetes-patch-merge-key"]),
        (&json!("merge"), &json!("name"))
    );
    let strategy = &schemas["io.k8s.api.apps.v1.DeploymentSpec"]["properties"]["strategy"];
    assert_eq!(strategy["allOf"][0]["$ref"], "#/components/schemas/io.k8s.api.apps.v1.DeploymentStrategy");
    assert_eq!(strategy["x-kubernetes-patch-strategy"], "retainKeys");
    assert!(schemas.get("io.k8s.api.core.v1.Node").is_none(), "only referenced schemas are published");
    let core = &documents["api/v1"];
    assert_eq!(core["paths"]["/api/v1/pods"]["get"]["operationId"], "listCoreV1PodForAllNamespaces");
    assert_eq!(core["paths"]["/api/v1/nodes"]["delete"]["operationId"], "deleteCoreV1CollectionNode");
    assert_eq!(
        core["paths"]["/api/v1/namespaces/{namespace}/pods/{name}/exec"]["get"]["x-kubernetes-action"],
        "connect"
    );
    assert!(core["components"]["schemas"].get("io.k8s.api.policy.v1.Eviction").is_some());
}

#[test]
fn v2_resolves_all_refs_and_lists_operations() {
    let document = swagger(&Descriptions::unpack(), &sample());
    assert_closed(&document);
    assert_eq!(document["swagger"], "2.0");
    let create = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments"]["post"];
    assert_eq!(create["operationId"], "createAppsV1NamespacedDeployment");
    let names: Vec<&str> = create["parameters"].as_array().unwrap().iter().filter_map(|p| p["name"].as_str()).collect();
    assert_eq!(names, ["dryRun", "fieldManager", "fieldValidation", "body"]);
    let review = &document["paths"]["/apis/authorization.k8s.io/v1/subjectaccessreviews"];
    assert!(review.get("post").is_some() && review.get("get").is_none());
    assert_eq!(document["definitions"]["io.k8s.apimachinery.pkg.api.resource.Quantity"]["type"], "string");
    let strategy = &document["definitions"]["io.k8s.api.apps.v1.DeploymentSpec"]["properties"]["strategy"];
    assert_eq!(strategy["$ref"], "#/definitions/io.k8s.api.apps.v1.DeploymentStrategy");
}

#[test]
fn every_type_and_field_is_described() {
    let document = swagger(&Descriptions::unpack(), &rows(&crate::table::builtin()));
    let mut bare = Vec::new();
    for (name, definition) in document["definitions"].as_object().unwrap() {
        let fields = definition["properties"].as_object().into_iter().flatten();
        let fields = fields.filter(|(_, field)| !field["description"].is_string());
        bare.extend(fields.map(|(field, _)| format!("{name}.{field}")));
        if !definition["description"].is_string() {
            bare.push(name.clone());
        }
    }
    // Upstream has no descriptions for these either.
    let meant = ["CertificateSigningRequest.metadata", "IngressRule.http", "v1.Patch"];
    let types = [".JSONSchemaProps.", ".ExternalDocumentation.", ".GroupResource."];
    bare.retain(|name| !types.iter().any(|ty| name.contains(ty)) && !meant.iter().any(|end| name.ends_with(end)));
    assert_eq!(bare, [""; 0]);
}

#[test]
fn refs_have_no_sibling_description() {
    // OpenAPI 3.0 ignores siblings of a `$ref`.
    let documents = documents();
    let spec =
        &documents["apis/apps/v1"]["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"]["properties"]["spec"];
    assert!(spec["description"].is_string() && spec["allOf"].is_array() && spec.get("$ref").is_none());
    let v2 = swagger(&Descriptions::unpack(), &sample());
    let spec = &v2["definitions"]["io.k8s.api.core.v1.Pod"]["properties"]["spec"];
    assert!(spec["description"].is_string() && spec["$ref"].is_string());
}

#[test]
fn a_union_names_its_discriminator() {
    let documents = documents();
    let profile = &documents["api/v1"]["components"]["schemas"]["io.k8s.api.core.v1.SeccompProfile"];
    let want = json!([{"discriminator": "type", "fields-to-discriminateBy": {"localhostProfile": "LocalhostProfile"}}]);
    assert_eq!(profile["x-kubernetes-unions"], want);
}
