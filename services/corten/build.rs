//! Linker options for the multi-call binary.

fn main() {
    // About 100,000 relative relocations are applied at each start. Packed (DT_RELR, glibc 2.36 and later) they take 60
    // KB per process instead of 3 MB.
    println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    println!("cargo::rerun-if-changed=build.rs");
}
