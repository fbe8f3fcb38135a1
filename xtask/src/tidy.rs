//! The rules of the code base that a machine can check. Every list of exceptions here may only shrink: an entry that
//! is no longer needed fails the test.

mod features;
mod portability;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use image::workspace_root as root;
use serde_json::Value;

const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;

/// Functions that are longer than allowed, as `file: function`. Entries may only be removed.
const LONG_FUNCTIONS: [&str; 0] = [];

/// Crates that may contain `unsafe`, with their folders.
const UNSAFE_ALLOWED: [&str; 2] = ["lib/os/linux/", "services/pause/"];

/// The number of `Result<_, String>` signatures that each crate may still have. These numbers may only shrink.
const UNTYPED_ERRORS: &[(&str, usize)] = &[
    ("api-resources", 2),
    ("apimachinery", 30),
    ("cortenctl", 2),
    ("kube-apiserver", 57),
    ("kube-controller-manager", 18),
    ("qemu", 1),
    ("store", 11),
    ("test-web", 32),
];

/// The kinds of rule violations that [`faults`] finds, in the order of its result.
const FAULTS: [&str; 3] = [
    "comment lines over 120 columns",
    "functions with an untyped error: `Result<_, String>`",
    "top modules in an import cycle",
];

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON")
}

/// Every Rust file of the repository with its text; paths are relative to the root.
pub(crate) fn sources() -> Vec<(String, String)> {
    files(&["*.rs"])
}

/// The files that these patterns match, with their texts.
fn files(patterns: &[&str]) -> Vec<(String, String)> {
    let root = root();
    let output = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .args(patterns)
        .current_dir(root)
        .output()
        .expect("git lists the files");
    let names = String::from_utf8(output.stdout).expect("file names are UTF-8");
    let mut files: Vec<(String, String)> = names
        .lines()
        .filter_map(|name| std::fs::read_to_string(root.join(name)).ok().map(|text| (name.to_owned(), text)))
        .collect();
    files.sort();
    assert!(files.len() > 100, "the list of sources looks wrong: {} files", files.len());
    files
}

/// The lines for which `hit` is true, as `file:number`.
fn lines_where(files: &[(String, String)], hit: impl Fn(&str) -> bool) -> Vec<String> {
    let mut places = Vec::new();
    for (name, text) in files {
        for (index, line) in text.lines().enumerate() {
            if hit(line) {
                places.push(format!("{name}:{}", index + 1));
            }
        }
    }
    places
}

/// Returns the strings of a JSON array.
fn names(value: &Value) -> BTreeSet<&str> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// `[workspace.metadata.layers]` in the root `Cargo.toml` assigns each crate to a layer. The names of the layers sort
/// from the lowest to the highest, and a crate may not depend on a higher layer.
#[test]
fn crates_depend_only_downwards() {
    let metadata = metadata();
    let layers = metadata["metadata"]["layers"].as_object().expect("[workspace.metadata.layers]");
    let mut layer_of = BTreeMap::new();
    for (layer, members) in layers {
        for member in names(members) {
            layer_of.insert(member, layer.as_str());
        }
    }
    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let name = package["name"].as_str().unwrap_or_default();
        let Some(layer) = layer_of.get(name) else {
            violations.push(format!("{name} is missing from [workspace.metadata.layers]"));
            continue;
        };
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            // The test harness `controller-testing` is exempt from the layers, but only as a dev-dependency.
            if dependency["name"] == "controller-testing" {
                if dependency["kind"] != "dev" {
                    violations.push(format!("{name} may use controller-testing only in its tests"));
                }
                continue;
            }
            let dependency = dependency["name"].as_str().unwrap_or_default();
            let Some(dependency_layer) = layer_of.get(dependency) else { continue };
            // The crates in layer L3 are the services, which must not depend on each other.
            let are_both_services = *layer == "L3" && dependency_layer == layer;
            if dependency_layer > layer || are_both_services {
                violations.push(format!("{name} ({layer}) uses {dependency} ({dependency_layer})"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn restricted_dependencies_are_used_only_where_allowed() {
    let metadata = metadata();
    let restricted = metadata["metadata"]["restricted-dependencies"]
        .as_object()
        .expect("[workspace.metadata.restricted-dependencies]");
    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let name = package["name"].as_str().unwrap_or_default();
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let dependency = dependency["name"].as_str().unwrap_or_default();
            if restricted.get(dependency).is_some_and(|owners| !names(owners).contains(name)) {
                violations.push(format!("{name} must not use {dependency}"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn init_stays_small() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "-p", "init", "-e", "normal", "--prefix", "none", "--format", "{p}"])
        .current_dir(root())
        .output()
        .expect("cargo tree runs");
    let tree = String::from_utf8_lossy(&output.stdout).into_owned();
    for banned in ["tokio", "rustls", "serde", "librocksdb-sys", "hyper"] {
        let found = tree.lines().any(|line| line.split(' ').next() == Some(banned));
        assert!(!found, "PID 1 must not link {banned}");
    }
}

#[test]
fn unsafe_is_confined_to_allowed_crates() {
    // Split so that this file does not find itself.
    let needles = [
        concat!("unsafe", " {"),
        concat!("unsafe", " fn"),
        concat!("unsafe", " impl"),
        concat!("allow(unsafe", "_code)"),
    ];
    let violations: Vec<String> = sources()
        .iter()
        .filter(|(name, _)| !UNSAFE_ALLOWED.iter().any(|folder| name.starts_with(folder)))
        .filter(|(_, text)| {
            text.lines().any(|l| !l.trim_start().starts_with("//") && needles.iter().any(|n| l.contains(n)))
        })
        .map(|(name, _)| name.clone())
        .collect();
    assert!(violations.is_empty(), "unsafe outside its crates:\n{}", violations.join("\n"));
}

#[test]
fn files_are_short() {
    let long: Vec<String> = sources()
        .iter()
        .map(|(name, text)| (name, text.lines().count()))
        .filter(|(_, lines)| *lines > FILE_LINES_MAX)
        .map(|(name, lines)| format!("{name}: {lines} lines, {FILE_LINES_MAX} allowed"))
        .collect();
    assert!(long.is_empty(), "{}", long.join("\n"));
}

#[test]
fn functions_are_short() {
    let mut found = BTreeSet::new();
    let mut violations = Vec::new();
    for (name, text) in sources() {
        for (function, lines) in long_functions(&text) {
            let entry = format!("{name}: {function}");
            if !LONG_FUNCTIONS.contains(&entry.as_str()) {
                violations.push(format!("{entry} has {lines} lines, {FUNCTION_LINES_MAX} allowed"));
            }
            found.insert(entry);
        }
    }
    for exception in LONG_FUNCTIONS {
        if !found.contains(exception) {
            violations.push(format!("{exception} is short now: remove its exception"));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Lists the functions over the limit with their lengths. This relies on rustfmt: a function ends at the first `}` in
/// the column where it began.
fn long_functions(text: &str) -> Vec<(String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut long = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let trimmed = line.trim_start();
        let indent = line.len() - trimmed.len();
        // Only a visibility and qualifiers may come before the keyword.
        let is_qualifier = |word: &str| matches!(word, "pub" | "pub(crate)" | "pub(super)" | "const" | "async");
        let is_function = trimmed.split(' ').find(|word| !is_qualifier(word)) == Some("fn");
        if !is_function || trimmed.ends_with(';') {
            continue;
        }
        let closing = format!("{}}}", " ".repeat(indent));
        let Some(length) = lines[start..].iter().position(|l| *l == closing) else { continue };
        if length + 1 > FUNCTION_LINES_MAX {
            let name = trimmed.split("fn ").nth(1).unwrap_or_default();
            let name: String = name.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            long.push((name, length + 1));
        }
    }
    long
}

#[test]
fn every_crate_root_is_documented() {
    let metadata = metadata();
    let mut undocumented = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        for target in package["targets"].as_array().into_iter().flatten() {
            let kinds = names(&target["kind"]);
            if !(kinds.contains("lib") || kinds.contains("bin")) {
                continue;
            }
            let path = target["src_path"].as_str().unwrap_or_default();
            let text = std::fs::read_to_string(path).unwrap_or_default();
            if !text.starts_with("//!") {
                undocumented.push(path.to_owned());
            }
        }
    }
    assert!(undocumented.is_empty(), "crate roots without //! documentation:\n{}", undocumented.join("\n"));
}

/// The code that may spawn tasks without a wrapper from `daemon::task`: that module itself, a command-line tool, and a
/// connection relay in a crate that does not depend on `daemon`.
const UNSUPERVISED: [&str; 3] = ["lib/os/daemon/src/task/", "services/cortenctl/", "lib/kube/cri-api/src/authority.rs"];

#[test]
fn services_say_how_each_task_is_supervised() {
    let sources = files(&["services/*/src/*.rs", "lib/*/src/*.rs"]);
    let test_modules = test_modules(&sources);
    let mut violations = Vec::new();
    for (name, text) in &sources {
        let mut exempt = test_modules.iter().map(String::as_str).chain(UNSUPERVISED);
        if !name.ends_with("tests.rs") && !exempt.any(|prefix| name.starts_with(prefix)) {
            // Leave out the unit tests at the end of the file.
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            violations.extend(bare_spawns(text).map(|line| format!("{name}:{line}")));
        }
    }
    assert!(violations.is_empty(), "spawned without a wrapper of daemon::task:\n{}", violations.join("\n"));
    // Check the detector itself: only line 2 spawns a task without a wrapper.
    assert_eq!(Vec::from_iter(bare_spawns("a.spawn();\nb.spawn(c());\nd.spawn(task::finite(e))")), [2]);
}

/// The numbers of the lines that spawn a task or thread without a wrapper.
fn bare_spawns(text: &str) -> impl Iterator<Item = usize> {
    let calls =
        ["::spawn(", ".spawn(", "spawn_local(", "spawn_on("].into_iter().flat_map(|call| text.match_indices(call));
    calls.filter_map(|(at, call)| {
        // Find the call's argument, which ends at the matching closing parenthesis.
        let mut depth = 1;
        let is_end = |c: char| {
            match c {
                '(' => depth += 1,
                ')' => depth -= 1,
                _ => {}
            }
            depth == 0
        };
        let argument = text[at + call.len()..].split(is_end).next()?.trim().trim_start_matches("daemon::");
        let is_wrapped = ["lasting", "finite", "thread", "isolated", "isolated_blocking"].iter().any(|wrapper| {
            argument.starts_with(&format!("task::{wrapper}("))
                || argument.starts_with(&format!("task::local::{wrapper}("))
                || argument.contains(&format!("block_on(task::local::{wrapper}("))
        });
        // A `spawn()` without an argument starts a child process, not a task.
        if is_wrapped || argument.is_empty() {
            return None;
        }
        let line_number = text[..at].matches('\n').count() + 1;
        Some(line_number)
    })
}

#[test]
fn no_merge_conflict_markers() {
    let markers = ["<".repeat(7) + " ", ">".repeat(7) + " "];
    let all = files(&["*.rs", "*.md", "*.toml", "*.json", "*.yaml", "*.proto", "*.txt"]);
    let violations = lines_where(&all, |line| markers.iter().any(|marker| line.starts_with(marker)));
    assert!(violations.is_empty(), "merge conflict markers:\n{}", violations.join("\n"));
}

#[test]
fn no_todo_or_debug_macros() {
    // Split so that this file does not find itself.
    let needles = [concat!("todo", "!("), concat!("unimplemented", "!("), concat!("dbg", "!(")];
    let violations = lines_where(&sources(), |line| needles.iter().any(|needle| line.contains(needle)));
    assert!(violations.is_empty(), "todo, unimplemented or dbg macros:\n{}", violations.join("\n"));
}

#[test]
fn tests_are_never_skipped_silently() {
    let sources: Vec<_> = sources().into_iter().filter(|(name, _)| name != file!()).collect();
    let notices = lines_where(&sources, |line| line.contains("println!(") && line.contains("skipped: "));
    assert!(
        notices.is_empty(),
        "a test must fail or call runner::skip instead of printing a notice:\n{}",
        notices.join("\n")
    );
    // `cargo verify` skips every test whose name contains `soak_` or `bless_`, so such a test must be marked as
    // ignored, which makes the omission visible.
    for (name, text) in &sources {
        for (above, line) in text.lines().zip(text.lines().skip(1)) {
            let is_filtered = line.contains("fn ") && (line.contains("soak_") || line.contains("bless_"));
            assert!(!is_filtered || above.contains("#[ignore"), "{name}: rename it, or mark it #[ignore]: {line}");
        }
    }
}

#[test]
fn checks_and_scenarios_take_flags_instead_of_environment_variables() {
    let reads =
        |line: &str| (line.contains("env::var(") || line.contains("env::var_os(")) && !line.contains("\"PATH\"");
    let violations = lines_where(&files(&["tests/src/*.rs", "bench/*.rs"]), reads);
    assert!(violations.is_empty(), "add a flag to tests/src/runner/options.rs:\n{}", violations.join("\n"));
}

#[test]
fn binaries_with_tests_disabled_contain_no_tests() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().expect("packages");
    let targets = packages.iter().flat_map(|package| package["targets"].as_array().expect("targets"));
    let programs: Vec<&Path> = targets
        .filter(|target| names(&target["kind"]).contains("bin") && target["test"] == false)
        .map(|target| Path::new(target["src_path"].as_str().expect("src_path")))
        // Check a program's whole folder, unless that is src/, which the program shares with a library.
        .map(|main| main.parent().filter(|folder| !folder.ends_with("src")).unwrap_or(main))
        .collect();
    assert!(!programs.is_empty(), "no manifest says `test = false`: remove this test");
    let root = root();
    let is_in_program = |name: &str| programs.iter().any(|program| root.join(name).starts_with(program));
    let files: Vec<_> = sources().into_iter().filter(|(name, _)| is_in_program(name)).collect();
    let violations = lines_where(&files, |line| line.trim() == concat!("#[", "test]"));
    assert!(violations.is_empty(), "their manifest says `test = false`:\n{}", violations.join("\n"));
}

#[test]
fn documents_name_only_paths_that_exist() {
    let mut missing = Vec::new();
    let is_for_contributors = |page: &str| {
        matches!(page, "ARCHITECTURE.md" | "CONTRIBUTING.md" | "RELEASING.md") || page.starts_with("docs/development/")
    };
    for (page, text) in files(&["*.md"]).into_iter().filter(|(page, _)| is_for_contributors(page)) {
        // Every second part lies between backticks. That includes code blocks, since a fence has three backticks.
        let quoted = text.split('`').skip(1).step_by(2);
        let paths = quoted.filter(|text| {
            ["services/", "lib/", "tests/src/", "bench/", "xtask/", "init/"].iter().any(|top| text.starts_with(top))
        });
        missing.extend(paths.filter(|path| !root().join(path).exists()).map(|path| format!("{page}: {path}")));
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

/// Name and text of a source file.
type File<'a> = (&'a str, &'a str);

#[test]
fn each_crate_has_exactly_its_allowed_number_of_faults() {
    let metadata = metadata();
    let sources = sources();
    let test_modules = test_modules(&sources);
    // Maps the folder of each crate to the crate's name and files.
    let mut crates: BTreeMap<String, (&str, Vec<File<'_>>)> = BTreeMap::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let folder = Path::new(package["manifest_path"].as_str().unwrap_or_default()).parent();
        let folder = folder.and_then(|folder| folder.strip_prefix(root()).ok()).expect("a folder of the workspace");
        crates.insert(format!("{}/", folder.display()), (package["name"].as_str().unwrap_or_default(), Vec::new()));
    }
    for (name, text) in &sources {
        // A crate's directory can be nested in another's.
        let owner = crates.iter_mut().filter(|(folder, _)| name.starts_with(*folder)).max_by_key(|(f, _)| f.len());
        if let Some((_, (_, files))) = owner {
            files.push((name, text));
        }
    }
    let mut violations = Vec::new();
    for (name, files) in crates.values() {
        let untyped = UNTYPED_ERRORS.iter().find(|(listed, _)| listed == name).map_or(0, |(_, count)| *count);
        let found = faults(files, &test_modules);
        // The allowed number of each of the FAULTS.
        let allowed = [0, untyped, 0];
        for ((fault, places), allowed) in FAULTS.iter().zip(&found).zip(allowed) {
            if places.len() > allowed {
                let first = places.iter().take(20).map(String::as_str).collect::<Vec<_>>().join("\n  ");
                violations.push(format!("{name}: {} {fault}, {allowed} allowed:\n  {first}", places.len()));
            } else if places.len() < allowed {
                violations.push(format!("{name}: only {} {fault} are left: lower its allowance", places.len()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Finds the places of each of the [`FAULTS`] in the files of a crate. Test code is checked only for long comments.
fn faults(files: &[File<'_>], test_modules: &[String]) -> [Vec<String>; 3] {
    let mut long_comments: Vec<String> = Vec::new();
    let mut untyped_errors: Vec<String> = Vec::new();
    let mut production = Vec::new();
    for &(name, text) in files {
        for (number, line) in (1..).zip(text.lines()) {
            if line.trim_start().starts_with("//") && line.chars().count() > 120 {
                long_comments.push(format!("{name}:{number}"));
            }
        }
        if !name.ends_with("tests.rs") && !test_modules.iter().any(|module| name.starts_with(module)) {
            let text = text.split_once("#[cfg(test)]\nmod tests {").map_or(text, |(before, _)| before);
            production.push((name, text));
            let untyped = (1..).zip(text.lines()).filter(|(_, line)| returns_text_as_error(line));
            untyped_errors.extend(untyped.map(|(number, _)| format!("{name}:{number}")));
        }
    }
    [long_comments, untyped_errors, import_cycles(&production)]
}

/// Returns the path prefixes of the files of all modules that are compiled only for tests.
fn test_modules(sources: &[(String, String)]) -> Vec<String> {
    let mut modules = Vec::new();
    for (name, text) in sources {
        let (folder, file) = name.rsplit_once('/').unwrap_or(("", name));
        let folder = match file {
            "lib.rs" | "main.rs" | "mod.rs" => folder.to_owned(),
            _ => name.trim_end_matches(".rs").to_owned(),
        };
        for rest in text.split("#[cfg(test)]\n").skip(1) {
            let item = rest.lines().next().unwrap_or_default().trim_start_matches("pub ");
            if let Some(module) = item.strip_prefix("mod ").and_then(|item| item.strip_suffix(';')) {
                modules.extend([format!("{folder}/{module}.rs"), format!("{folder}/{module}/")]);
            }
        }
    }
    modules
}

fn returns_text_as_error(line: &str) -> bool {
    let Some((_, returned)) = line.rsplit_once("-> ") else { return false };
    let returned = returned.trim_end_matches([' ', '{', '}', ';', ',']);
    returned.starts_with("Result<") && returned.ends_with(", String>")
}

/// Describes the top-level modules of a crate that are part of an import cycle.
fn import_cycles(files: &[File<'_>]) -> Vec<String> {
    let mut texts: BTreeMap<&str, String> = BTreeMap::new();
    for (name, text) in files {
        let inner = name.split_once("/src/").map_or("", |(_, inner)| inner);
        let module = inner.split('/').next().unwrap_or_default().trim_end_matches(".rs");
        if !matches!(module, "" | "lib" | "main" | "bin") {
            let code = text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//"));
            texts.entry(module).or_default().extend(code);
        }
    }
    let imports = |module: &str| -> BTreeSet<&str> {
        let names: BTreeSet<&str> = imported(&texts[module]).into_iter().collect();
        texts.keys().copied().filter(|other| *other != module && names.contains(other)).collect()
    };
    let graph: BTreeMap<&str, BTreeSet<&str>> = texts.keys().map(|module| (*module, imports(module))).collect();
    // A module is in a cycle if following its imports leads back to it.
    let in_cycle = |module: &str| {
        let mut reached = BTreeSet::new();
        let mut next: Vec<&str> = graph[module].iter().copied().collect();
        while let Some(name) = next.pop() {
            if reached.insert(name) {
                next.extend(&graph[name]);
            }
        }
        reached.contains(module)
    };
    let mut descriptions = Vec::new();
    for (&module, imported_modules) in &graph {
        if in_cycle(module) {
            descriptions.push(format!("{module} imports {imported_modules:?}"));
        }
    }
    descriptions
}

/// The modules of its own crate that a file names, in imports or in paths.
fn imported(text: &str) -> Vec<&str> {
    let first_segment_length =
        |path: &'_ str| path.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(path.len());
    let mut names = Vec::new();
    for path in text.split("crate::").skip(1) {
        // The path is either a group, such as `{a::B, c}`, or a single path.
        match path.strip_prefix('{').and_then(|group| group.split_once("};")) {
            Some((group, _)) => {
                names.extend(group.split(',').map(str::trim_start).map(|path| &path[..first_segment_length(path)]))
            }
            None => names.push(&path[..first_segment_length(path)]),
        }
    }
    names
}
