//! `cargo image <board>`: builds an image and prints the paths of its artifacts.

use anyhow::Result;
use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;

/// Build a Corten image.
#[derive(Debug, Parser)]
#[command(name = "cargo image", bin_name = "cargo image")]
struct Args {
    /// Board to build for: the name of a directory under boards/.
    #[arg(default_value = "qemu-x86_64")]
    board: String,
    /// Use the release profile, as the boards for metal always do.
    #[arg(long)]
    release: bool,
    /// Use this corten binary instead of building one.
    #[arg(long)]
    corten: Option<PathBuf>,
    /// Take containerd from this published archive, such as containerd-2.3.9-linux-amd64.tar.gz, instead of Debian.
    #[arg(long, value_name = "FILE", requires = "containerd_sha256", conflicts_with_all = ["layer", "generate_keys"])]
    containerd: Option<PathBuf>,
    /// The SHA-256 checksum that the archive of containerd must have.
    #[arg(long, value_name = "CHECKSUM", requires = "containerd")]
    containerd_sha256: Option<String>,
    /// Fetch the Debian packages again.
    #[arg(long)]
    refresh: bool,
    /// Sign the image with the keys in this directory, and write it to .corten/image/BOARD-secureboot.
    #[arg(long, value_name = "DIRECTORY")]
    secure_boot: Option<PathBuf>,
    /// Instead of building an image, build a driver layer for it; --secure-boot signs the modules that are compiled.
    #[arg(long, value_name = "RECIPE", conflicts_with_all = ["release", "corten", "generate_keys"])]
    layer: Option<PathBuf>,
    /// The directory with the files that the recipe lists as `supplied`, such as the unpacked bundle of CRI-O.
    #[arg(long, value_name = "DIRECTORY", requires = "layer")]
    supplied: Option<PathBuf>,
    /// Instead of building an image, make this directory with new Secure Boot keys.
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["board", "release", "corten", "refresh", "secure_boot"])]
    generate_keys: Option<PathBuf>,
    /// Another certificate or .esl file that firmware is to trust, such as the signer of option ROMs; can be repeated.
    #[arg(long, value_name = "FILE", requires = "generate_keys", conflicts_with = "secure_boot")]
    trust: Vec<PathBuf>,
}

fn main() -> ExitCode {
    match build(Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The chain of causes in one line; a backtrace would hide it.
            eprintln!("image: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn build(args: Args) -> Result<()> {
    if let Some(folder) = &args.generate_keys {
        image::Keys::generate(folder, &args.trust)?;
        println!("{}", folder.display());
        return Ok(());
    }
    let secure_boot = args.secure_boot.as_deref().map(image::Keys::open).transpose()?;
    let Args { board, release, corten, containerd, containerd_sha256, supplied, refresh, .. } = args;
    let containerd = containerd.zip(containerd_sha256).map(|(file, sha256)| image::ContainerdArchive { file, sha256 });
    let release = release || boards::board(&board)?.release;
    let request = image::Request { board, release, corten, containerd, supplied, refresh, secure_boot };
    if let Some(recipe) = &args.layer {
        println!("{}", image::build_layer(&request, recipe)?.display());
        return Ok(());
    }
    let built = image::build(&request)?;
    let media = image::build_media(&built)?;
    let cortenctl = image::host_binaries(&["cortenctl"])?.join("cortenctl");
    for path in built.files().into_iter().chain(media.files()).chain([cortenctl]) {
        println!("{}", path.display());
    }
    Ok(())
}
