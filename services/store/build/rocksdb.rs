//! Compiles the RocksDB that comes with the crate `librocksdb-sys`, as a unity build.
//!
//! Each of its 340 files spends most of its time on the same headers. In groups, like upstream's `make unity.a`, they
//! take a ninth of the crate's half hour. The crate links a library from outside if `ROCKSDB_LIB_DIR` is set, and tells
//! its dependents where the sources are. With `ROCKSDB_COMPILE=1` it does its own build, and nothing happens here.
#![expect(clippy::disallowed_methods, reason = "a build script may block")]

use std::error::Error;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::{env, io};

/// The value of `ROCKSDB_LIB_DIR` in `.cargo/config.toml`. Any other names a library of the user's.
const LIB_DIR: &str = "built-by-store";
const FILES_PER_GROUP: usize = 24;

/// The version of the crate from whose `build.rs` the [`DEFINES`] for Linux were taken.
const CRATE_VERSION: &str = "0.19.0+11.8.1";
const DEFINES: &[&str] = &[
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "LZ4",
    "NDEBUG",
    "OS_LINUX",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_RANGESYNC_PRESENT",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
];

/// Puts `librocksdb.a` on the linker's path. Changes the working directory.
pub fn provide() -> Result<(), Box<dyn Error>> {
    let compiles_itself = matches!(setting("ROCKSDB_COMPILE").to_lowercase().as_str(), "1" | "true");
    if compiles_itself || setting("ROCKSDB_LIB_DIR") != LIB_DIR {
        return Ok(());
    }
    // Relative paths keep cargo's home out of RocksDB's messages.
    env::set_current_dir(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?)?;
    if !fs::read_to_string("Cargo.toml")?.contains(CRATE_VERSION) {
        return Err(format!("librocksdb-sys has a new version: compare its build.rs with {}", file!()).into());
    }
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").debug(false).warnings(false).cargo_metadata(false);
    // Cargo's own level would differ between programs and unit tests, which are meant to share the library.
    if env::var("PROFILE")? == "release" {
        build.opt_level(2);
    } else {
        // -Og compiles as quickly as -O0, in 0.6 of the time of -O2. GCC cannot force xxHash's inlining at that level.
        build.opt_level_str("g").define("XXH_NO_INLINE_HINTS", "1");
    }
    build.flags(["-include", "cstdint"]).flags(DEFINES.iter().map(|name| format!("-D{name}")));
    build.includes(["rocksdb/include", "rocksdb", "rocksdb/third-party/gtest-1.8.1/fused-src", "."]);

    let folder = cache_folder(&build)?;
    fs::create_dir_all(&folder)?;
    let lock = File::create(folder.join("lock"))?;
    lock.lock()?;
    let complete = folder.join("complete");
    if !complete.exists() {
        build.include(env::var("DEP_LZ4_INCLUDE")?).files(write_groups(&folder)?).file("build_version.cc");
        build.out_dir(&folder).try_compile("rocksdb")?;
        File::create(complete)?;
    }
    println!("cargo::rustc-link-search=native={}", folder.display());
    // GNU ld reads each archive once, so LZ4 must follow its user.
    println!("cargo::rustc-link-lib=static:-bundle=rocksdb");
    println!("cargo::rustc-link-lib=static:-bundle=lz4");
    Ok(())
}

fn setting(name: &str) -> String {
    println!("cargo::rerun-if-env-changed={name}");
    env::var(name).unwrap_or_default()
}

/// Names a directory after all inputs. It lies above `OUT_DIR`, of which builds, tests and lints each have their own.
fn cache_folder(build: &cc::Build) -> Result<PathBuf, Box<dyn Error>> {
    let compiler = build.try_get_compiler()?;
    let version = compiler.to_command().arg("--version").output()?.stdout;
    let mut hasher = DefaultHasher::new();
    (CRATE_VERSION, FILES_PER_GROUP, compiler.args(), version).hash(&mut hasher);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    Ok(out.ancestors().nth(2).unwrap_or(&out).join(format!("rocksdb-unity-{:016x}", hasher.finish())))
}

fn write_groups(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let list = fs::read_to_string("rocksdb_lib_sources.txt")?;
    let sources: Vec<&str> = list.split_whitespace().collect();
    let write = |(number, group): (usize, &[&str])| {
        // The crate has its own build_version.cc, with a fixed date.
        let group = group.iter().filter(|source| **source != "util/build_version.cc");
        let lines: Vec<String> = group.map(|source| format!("#include \"{source}\"\n")).collect();
        let file = folder.join(format!("unity{number}.cc"));
        fs::write(&file, lines.concat()).map(|()| file)
    };
    sources.chunks(FILES_PER_GROUP).enumerate().map(write).collect()
}
