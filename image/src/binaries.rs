//! Our own programs: corten and corten-cni (dynamic), and init, pause and the test web server (static).

use crate::workspace::{host_binaries, target_dir};
use crate::{cross, run, say};
use anyhow::{Context, Result, ensure};
use arch::Arch;
use std::path::{Path, PathBuf};

const STATIC: &str = "-Ctarget-feature=+crt-static";
/// For a static program that runs on other systems than ours. The linker's driver compiles the file.
const STATIC_NSS: &str = concat!("-Clink-arg=", env!("CARGO_WORKSPACE_DIR"), "image/src/static_nss.c");

#[derive(Debug, Clone)]
pub struct Binaries {
    pub corten: PathBuf,
    pub cni: PathBuf,
    pub init: PathBuf,
    pub pause: PathBuf,
    pub test_web: PathBuf,
}

/// Builds the programs of an image. A given `corten` is used instead of a built one.
pub fn build(arch: &Arch, release: bool, corten: Option<&Path>) -> Result<Binaries> {
    cross::ensure_toolchain(arch)?;
    let dynamically = |name: &str| {
        if release || arch != arch::NATIVE {
            return compile(arch, release, "corten", name, &[]);
        }
        // Whoever boots the image needs cortenctl next, and one call keeps more processors busy than several.
        Ok(host_binaries(&["corten", "corten-cni", "cortenctl"])?.join(name))
    };
    let statically = |name| compile(arch, release, name, name, &[STATIC]);
    say("building Corten's binaries");
    Ok(Binaries {
        corten: corten.map_or_else(|| dynamically("corten"), |path| Ok(path.to_owned()))?,
        cni: dynamically("corten-cni")?,
        init: statically("init")?,
        pause: statically("pause")?,
        test_web: statically("test-web")?,
    })
}

/// Builds the multi-call binary for this host as a release does, and returns its path.
///
/// # Errors
/// The build fails.
pub fn release_corten() -> Result<PathBuf> {
    compile(arch::NATIVE, true, "corten", "corten", &[])
}

/// Builds the `cortenctl` of a release, which needs no library of its host, and returns its path.
///
/// # Errors
/// A compiler is missing and cannot be installed, or the build fails.
pub fn static_cortenctl(arch: &Arch) -> Result<PathBuf> {
    cross::ensure_toolchain(arch)?;
    // The names of functions stay, for backtraces.
    compile(arch, true, "cortenctl", "cortenctl", &[STATIC, STATIC_NSS, "-Cstrip=debuginfo"])
}

/// Compiles the program `name` with its package alone, so that it gets no features that only tests ask for. The flags
/// do not reach its dependencies, which programs can therefore share.
fn compile(arch: &Arch, release: bool, package: &str, name: &str, flags: &[&str]) -> Result<PathBuf> {
    let (profile, folder) = if release { ("release", "release") } else { ("dev", "debug") };
    say(&format!("building {name} for {} with the profile {profile}", arch.name));
    let mut command = cross::cargo_rustc(arch)?;
    if release {
        // The optional features, such as jemalloc, are those that development builds leave out to save time.
        command.arg("--all-features");
    }
    command.args(["--profile", profile, "--package", package, "--bin", name, "--"]).args(flags);
    ensure!(command.status().context("run cargo")?.success(), "the build of {name} for {} failed", arch.name);
    Ok(target_dir()?.join(arch.rust_target).join(folder).join(name))
}

impl Binaries {
    /// Writes the files `PROGRAM.debug` into `folder`, with which `addr2line` reads a backtrace.
    pub fn keep_symbols(&self, arch: &Arch, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for (program, name) in
            [(&self.corten, "corten.debug"), (&self.cni, "corten-cni.debug"), (&self.init, "init.debug")]
        {
            run(cross::tool(arch, "objcopy").arg("--only-keep-debug").arg(program).arg(folder.join(name)))?;
        }
        Ok(())
    }

    /// Writes copies without symbols into `work`.
    pub fn stripped(&self, arch: &Arch, work: &Path) -> Result<Binaries> {
        let strip = |from: &Path, name: &str| -> Result<PathBuf> {
            let to = work.join(name);
            run(cross::tool(arch, "strip").arg("-o").arg(&to).arg(from))?;
            Ok(to)
        };
        Ok(Binaries {
            corten: strip(&self.corten, "corten")?,
            cni: strip(&self.cni, "corten-cni")?,
            init: strip(&self.init, "init")?,
            pause: strip(&self.pause, "pause")?,
            test_web: strip(&self.test_web, "test-web")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_static_program_ignores_the_name_services_of_its_host() {
        let folder = tempfile::tempdir().unwrap();
        let main = r#"fn main() { print!("{}", std::net::ToSocketAddrs::to_socket_addrs("localhost:1").is_ok()) }"#;
        std::fs::write(folder.path().join("main.rs"), main).unwrap();
        std::fs::write(folder.path().join("nsswitch.conf"), "hosts: absent\n").unwrap();
        for (flags, resolves) in [(&[STATIC][..], "false"), (&[STATIC, STATIC_NSS], "true")] {
            run(Command::new("rustc").arg("main.rs").args(flags).current_dir(&folder)).unwrap();
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", "mount --bind nsswitch.conf /etc/nsswitch.conf && ./main"]);
            assert_eq!(String::from_utf8_lossy(&run(command.current_dir(&folder)).unwrap()), resolves);
        }
    }
}
