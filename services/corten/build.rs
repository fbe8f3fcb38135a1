//! Sets the version and the linker options of the multi-call binary and lists its applets.

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    // About 100,000 relative relocations are applied at each start. Packed (DT_RELR, glibc 2.36 and later) they take 60
    // KB per process instead of 3 MB.
    println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    if std::env::var("PROFILE")? == "release" && !cfg!(feature = "jemalloc") {
        println!("cargo::warning=this is slower than what servers get: add --features jemalloc");
    }
    build_version::emit();
    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("applets.rs"), applets())?)
}

/// Pairs each applet in the table of node services with the `run` function of its crate. The table cannot name those
/// functions itself, because PID 1 links it.
fn applets() -> String {
    let applets = node_services::SERVICES.iter().enumerate().filter(|(_, spec)| spec.is_applet);
    let rows: Vec<String> = applets
        .map(|(row, spec)| format!("(&node_services::SERVICES[{row}], {}::run)", spec.name.replace('-', "_")))
        .collect();
    format!("[{}]", rows.join(",\n"))
}
