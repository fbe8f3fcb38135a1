//! Checks the literal field paths in production code against the *schema table*, which describes the fields of all
//! built-in Kubernetes types. Objects are JSON trees, so a misspelled field would compile and read as absent.
//!
//! The check covers index chains, JSON pointers and the path arguments of the `tree` functions. It does not know the
//! type of the value at which a path starts, so a path is valid if any type has it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use apimachinery::schema::{self, Shape};

const CRATES: &[&str] = &[
    "services/kube-apiserver",
    "services/kube-controller-manager",
    "services/kube-scheduler",
    "lib/kube/api-resources",
    "lib/kube/client",
    "lib/kube/component-helpers",
    "lib/kube/gateway-class",
    "services/metal-controller-manager",
    "services/kubelet",
    "services/gateway",
    "services/machined",
    "services/device-manager",
];

/// Names that the schema table lacks. Each entry has a reason, and the names separated by spaces. The rest of a path
/// after such a name is not checked.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("the metrics APIs are not in the table", "metricName timestamp usage window windowSeconds"),
    (
        "scheduler plugin arguments are not API objects",
        "addedAffinity bindTimeoutSeconds bindingTimeout defaultConstraints defaultingType filterTimeout \
         ignorePreferredTermsOfExistingPods requestedToCapacityRatio scoringStrategy shape",
    ),
    (
        "audit events, Tables and RangeAllocations are not in the table",
        "columnDefinitions range responseStatus sourceIPs",
    ),
    ("JWT claims, JWKs and OIDC discovery", "aud crv exp iat iss issuer jti jwks_uri keys kid nbf sub use warnafter"),
    (
        "OpenAPI documents",
        "components consumes content in info openapi operationId produces requestBody responses schemas schemes \
         security securityDefinitions securitySchemes serverRelativeURL swagger tags",
    ),
    ("Gateway API is not in the table", "certificateRefs controllerName from gatewayClassName listeners to"),
    (
        "Machines and MachinePools are not in the table",
        "accepted autoscaler hardware lastNode lastOperation provisioning",
    ),
    ("aggregated discovery documents", "freshness responseKind singularResource"),
    ("ConversionReviews are not in the table", "convertedObjects response result"),
    ("arguments of unrelated functions that are also called `has` or `object`", "nodes services upgrade websocket"),
];

/// Like [`EXCEPTIONS`], for one file or folder: its path, the reason and the names.
const LOCAL_EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("services/kubelet/src/runtime.rs", "containerd's verbose status of containers and images", "StopSignal pid"),
    ("services/kubelet/src/volumes/csi", "a key of `capacity`, which is also a struct elsewhere", "storage"),
    ("services/kube-controller-manager/src/pv_binder", "a key of `capacity`, also a struct elsewhere", "storage"),
    ("services/machined/src/storage", "a key of `parameters`, which is also a struct elsewhere", "type"),
    ("services/machined/src/subsystems/services/dashboard.rs", "AuthenticationConfiguration", "jwt"),
    ("services/kube-apiserver/src/telemetry/alerts.rs", "labels", "alertname severity"),
    ("services/kubelet/src/certificates", "kubeconfigs", "cluster context"),
    ("services/kubelet/src/server/stats", "the Summary API", "interfaces network process_stats psi pvcRef rootfs"),
    ("services/kubelet/src/config", "KubeletConfiguration", "maxParallelImagePulls serializeImagePulls"),
    ("services/gateway/src/caches/trim.rs", "lists of sibling fields, which are no paths", "conditions port"),
    ("services/gateway/src/frontend.rs", "Gateway API", "infrastructure"),
    (
        "services/gateway/src/compile",
        "Gateway API",
        "addresses allowedRoutes backendRefs extensionRef filters fraction frontend headers hostnames infrastructure \
         matches method mode parametersRef parentRefs parents percent queryParams remove requestHeaderModifier \
         requestMirror requestRedirect responseHeaderModifier statusCode timeouts type urlRewrite value",
    ),
    ("services/machined", "the machine configuration", "acceptedCAs ca cluster crt kubelet machine network"),
    (
        "services/machined",
        "configuration files of the services",
        "clientConnection clusterCIDR enforceNodeAllocatable failCgroupV1 memorySwap providers",
    ),
    ("services/machined/src/boot/guest_agent", "requests to the QEMU guest agent", "arguments execute"),
    ("services/machined/src/subsystems/provisioning", "Machines and MachinePools", "inventory uuid"),
    ("services/machined", "OCI manifests and configurations", "Labels digest layers manifests mediaType rootfs"),
    ("services/machined", "data of bootstrap tokens and LUKS2 tokens", "blob expiration"),
    ("services/machined", "values for a function that is also called `set`", "0 1"),
    ("services/device-manager/src/cdi.rs", "CDI specifications", "deviceNodes"),
];

/// Functions that take a field path such as `&["a", "b"]` or `"a"`, each with the zero-based position of that argument.
const ACCESSORS: [(&str, usize); 16] = [
    ("at", 1),
    ("bool_at", 1),
    ("default", 1),
    ("default_int", 1),
    ("each", 1),
    ("each_indexed", 1),
    ("has", 1),
    ("int_at", 1),
    ("items", 1),
    ("keep", 2),
    ("map_at", 1),
    ("object", 1),
    ("remove", 1),
    ("set", 1),
    ("str_at", 1),
    ("within", 1),
];

/// Field names from the outside in. `None` stands for a list index or a computed key.
type FieldPath<'a> = Vec<Option<&'a str>>;

/// Returns the length in bytes of the comment, literal, word or single character at the start of `text`.
fn token_length(text: &str) -> usize {
    // Returns the offset just after the first `end` at or after `from`.
    let offset_after = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    match text.as_bytes() {
        [b'/', b'/', ..] => offset_after(2, "\n"),
        // Raw byte strings and raw strings.
        [b'b', b'r', b'#' | b'"', ..] => 1 + token_length(&text[1..]),
        [b'r', b'#', b'"', ..] => offset_after(3, "\"#"),
        [b'r', b'"', ..] => offset_after(2, "\""),
        // Character literals, with and without an escape.
        [b'\'', b'\\', ..] => offset_after(3, "'"),
        [b'\'', _, b'\'', ..] => 3,
        // An ordinary string, in which a backslash escapes the next byte.
        bytes @ [b'"', ..] => {
            let mut at = 1;
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        // A word, or else a single character.
        _ => match text.find(|c| !is_word_character(c)) {
            Some(0) => text.chars().next().map_or(1, char::len_utf8),
            end => end.unwrap_or(text.len()),
        },
    }
}

fn is_word_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits Rust code into tokens, without comments and white space.
fn tokenize(mut code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while !code.is_empty() {
        let (token, rest) = code.split_at(token_length(code));
        if !token.trim().is_empty() && !token.starts_with("//") {
            tokens.push(token);
        }
        code = rest;
    }
    tokens
}

/// Splits the bracketed group at the start of `tokens` at its commas. Also returns the group's length in tokens.
fn group<'t, 'a>(tokens: &'t [&'a str]) -> (Vec<&'t [&'a str]>, usize) {
    let mut elements = Vec::new();
    let mut start = 1;
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match *token {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        if (depth == 0 || (depth == 1 && *token == ",")) && start < at {
            elements.push(&tokens[start..at]);
            start = at + 1;
        }
        if depth == 0 {
            return (elements, at + 1);
        }
    }
    (elements, tokens.len())
}

/// Returns the content of an expression that is a single string literal.
fn literal<'a>(expression: &[&'a str]) -> Option<&'a str> {
    let [token] = expression else { return None };
    token.strip_prefix('"')?.strip_suffix('"')
}

/// Reads `["a"][i].get("b")` from the start of `tokens`.
fn index_chain<'a>(mut tokens: &[&'a str]) -> FieldPath<'a> {
    let mut path = Vec::new();
    while let ["[", ..] = tokens {
        let (_, length) = group(tokens);
        path.push(literal(&tokens[1..length - 1]));
        tokens = &tokens[length..];
    }
    if let [".", "get" | "get_mut", "(", key, ")", ..] = tokens {
        path.push(literal(&[*key]));
    }
    path
}

/// Reads the field path of an index chain, `pointer` call or accessor call that starts at `tokens[1]`. `tokens[0]` is
/// the preceding token, which tells these forms from similar syntax.
fn path_at<'a>(tokens: &[&'a str]) -> Option<FieldPath<'a>> {
    match tokens {
        // After a keyword, a bracket starts an array or a pattern instead of an index.
        ["in" | "let" | "return" | "mut", "[", ..] => None,
        [before, "[", ..] if before.ends_with(|c| is_word_character(c) || c == ')' || c == '?') => {
            Some(index_chain(&tokens[1..]))
        }
        [".", "pointer" | "pointer_mut", "(", pointer, ..] => {
            let names = literal(&[*pointer])?.split('/').skip(1);
            // A number in a JSON pointer is a list index, and becomes `None`.
            Some(names.map(|name| if name.parse::<usize>().is_ok() { None } else { Some(name) }).collect())
        }
        [before, function, "(", ..] if *before != "." => {
            let (_, position) = ACCESSORS.iter().find(|(name, _)| name == function)?;
            let (arguments, _) = group(&tokens[2..]);
            match *arguments.get(*position)? {
                // An accessor takes the object first, so this is an unrelated function of the same name.
                _ if literal(arguments[0]).is_some() => None,
                list @ ["&", "[", ..] => Some(group(&list[1..]).0.into_iter().map(literal).collect()),
                key => Some(vec![literal(key)]),
            }
        }
        _ => None,
    }
}

fn paths(code: &str) -> BTreeSet<FieldPath<'_>> {
    let tokens = tokenize(code);
    (0..tokens.len()).filter_map(|at| path_at(&tokens[at..])).collect()
}

/// Returns the shapes (the schema's types of values) that one step of a path can lead to.
fn children<'a>(shape: Shape<'a>, name: Option<&str>) -> Vec<Shape<'a>> {
    match (shape, name) {
        (Shape::Struct(parent), Some(name)) => parent.field(name).map(|field| field.shape()).into_iter().collect(),
        (Shape::Struct(parent), None) => parent.fields().map(|field| field.shape()).collect(),
        (Shape::Map(element), _) | (Shape::List(element), None) => vec![element.shape()],
        // These shapes stand for arbitrary JSON, in which every path is valid.
        (Shape::Any(_) | Shape::Object(_), _) => vec![shape],
        _ => Vec::new(),
    }
}

/// Returns the first name in a path that no type has in that position.
fn unknown_field<'a>(path: &[Option<&'a str>]) -> Option<&'a str> {
    let is_struct = |shape: &Shape<'_>| matches!(shape, Shape::Struct(_));
    let mut shapes: Vec<Shape<'_>> = schema::builtin().types().map(|definition| definition.shape()).collect();
    for name in path.iter().skip_while(|name| name.is_none()) {
        // A field such as `selector` is a map in some types and a struct in others. A map accepts any key and would
        // hide typos, so only the structs are considered if there are any.
        if name.is_some() && shapes.iter().any(is_struct) {
            shapes.retain(is_struct);
        }
        shapes = shapes.into_iter().flat_map(|shape| children(shape, *name)).collect();
        if shapes.is_empty() && name.is_some() {
            // A name with punctuation is not reported. It cannot be a field, so it is a label key, a patch directive or
            // an OpenAPI extension.
            return name.filter(|name| name.chars().all(is_word_character));
        }
    }
    None
}

/// Lists the Rust files at or below `path`, except those that contain only tests.
fn production_files(path: &Path) -> Vec<PathBuf> {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    if ["tests", "testing", "fixtures"].iter().any(|suffix| stem.ends_with(suffix)) {
        return Vec::new();
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        return vec![path.to_owned()];
    }
    path.read_dir().into_iter().flatten().flatten().flat_map(|entry| production_files(&entry.path())).collect()
}

#[test]
fn literal_field_paths_exist_in_the_schema() {
    let root = image::workspace_root();
    let mut checked = 0;
    let mut errors = Vec::new();
    for file in CRATES.iter().flat_map(|name| production_files(&root.join(name).join("src"))) {
        let local = LOCAL_EXCEPTIONS.iter().filter(|(scope, ..)| file.starts_with(root.join(scope)));
        let groups = EXCEPTIONS.iter().map(|(_, names)| names).chain(local.map(|(.., names)| names));
        let excepted: BTreeSet<&str> = groups.flat_map(|names| names.split_whitespace()).collect();
        let text = std::fs::read_to_string(&file).expect("source files are readable");
        // Only the code before the file's test module is checked.
        for path in paths(text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()) {
            checked += 1;
            if let Some(name) = unknown_field(&path)
                && !excepted.contains(name)
            {
                let path: Vec<&str> = path.iter().map(|name| name.unwrap_or("*")).collect();
                errors.push(format!("{}: {name:?} in {}", file.display(), path.join(".")));
            }
        }
    }
    // A broken scanner that finds nothing must not pass.
    assert!(checked > 2000, "the scanner found only {checked} paths");
    assert!(errors.is_empty(), "unknown fields; correct them or add them to EXCEPTIONS:\n{}", errors.join("\n"));
}

#[test]
fn typos_are_detected() {
    // Each case has a piece of code, and the unknown field that must be found in it.
    let cases = [
        (r#"pod["spec"]["containers"][0]["resources"]["limits"]["cpu"]"#, None),
        (r#"for word in ["nonsense"] {} // pod["nonsense"]"#, None),
        (r#"pod["sepc"]"#, Some("sepc")),
        (r#"f('"', "\""); pod["spec"]["containers"][i + 1]["imag"]"#, Some("imag")),
        (r#"pod["metadata"].get("nodeName")"#, Some("nodeName")),
        (r#"tree::str_at(f(a, b), &["status", "podIp"])"#, Some("podIp")),
        (r#"tree::map_at(set, &["spec", "selector", "matchLabel"])"#, Some("matchLabel")),
        (r#"!has(spec, "node_name")"#, Some("node_name")),
        (r#"pod.pointer("/spec/volumes/0/nmae")"#, Some("nmae")),
    ];
    for (code, expected) in cases {
        assert_eq!(paths(code).iter().find_map(|path| unknown_field(path)), expected, "{code}");
    }
}
