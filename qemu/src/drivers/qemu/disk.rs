//! A virtual disk that loses unflushed writes on power failure, as real disks do.
//!
//! QEMU alone cannot simulate that: its writes survive in the host's page cache when it is killed. The disk is
//! therefore served by nbdkit, whose cache filter holds writes until the guest flushes (VIRTIO_BLK_T_FLUSH,
//! NBD_CMD_FLUSH).

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::drivers::PidFile;
use crate::kubectl::output;

/// A disk: an image file and the process that serves it to QEMU on a socket.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    socket: PathBuf,
    pid_file: PathBuf,
}

impl Disk {
    pub fn new(image: PathBuf) -> Self {
        Disk { socket: image.with_extension("nbd"), pid_file: image.with_extension("nbd-pid"), image }
    }

    /// Creates a sparse image file that begins with a copy of `content`, unless the file exists.
    pub fn create(&self, bytes: u64, content: Option<&Path>) -> Result<()> {
        if self.image.exists() {
            return Ok(());
        }
        // An interrupted copy must not pass for a disk.
        let partial = self.image.with_extension("partial");
        File::create(&partial).with_context(|| partial.display().to_string())?;
        if let Some(content) = content {
            ensure!(fs::metadata(content)?.len() <= bytes, "{} does not fit in {bytes} bytes", content.display());
            output(Command::new("cp").arg("--sparse=always").arg(content).arg(&partial))?;
        }
        let resized = File::options().append(true).open(&partial).and_then(|file| file.set_len(bytes));
        resized.and_then(|()| fs::rename(partial, &self.image)).with_context(|| self.image.display().to_string())
    }

    /// Returns the options with which QEMU opens the disk.
    pub fn file_options(&self) -> String {
        format!("file.driver=nbd,file.server.type=unix,file.server.path={}", self.socket.display())
    }

    fn process(&self) -> PidFile {
        PidFile::new(self.pid_file.clone(), self.pid_file.display().to_string())
    }

    /// Starts nbdkit, which serves the disk until its client disconnects.
    pub fn power_on(&self) -> Result<()> {
        self.power_off()?;
        let output = Command::new("nbdkit")
            .arg("--unix")
            .arg(&self.socket)
            .arg("--pidfile")
            .arg(&self.pid_file)
            .args(["--filter=exitlast", "--filter=cache", "file"])
            .arg(&self.image)
            .arg("cache=writeback")
            // nbdkit stays in its caller's group when it forks, so Ctrl-C would take the disk from a running machine.
            .process_group(0)
            .output()
            .context("nbdkit")?;
        if !output.status.success() {
            bail!("nbdkit: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }

    /// Cuts the power; unflushed writes are lost.
    pub fn power_off(&self) -> Result<()> {
        self.process().kill()?;
        match fs::remove_file(&self.socket) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).context(self.socket.display().to_string())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::fs::FileExt;
    use std::os::unix::net::UnixStream;

    use super::*;

    const WRITE: u16 = 1;
    const FLUSH: u16 = 3;

    /// Minimal NBD client that expects every request to succeed.
    struct Client(UnixStream);

    impl Client {
        fn connect(socket: &Path) -> Self {
            let mut stream = UnixStream::connect(socket).unwrap();
            stream.read_exact(&mut [0; 18]).unwrap();
            // Fixed newstyle without zeroes; the export without a name (NBD_OPT_EXPORT_NAME).
            stream.write_all(&3u32.to_be_bytes()).unwrap();
            stream.write_all(b"IHAVEOPT\x00\x00\x00\x01\x00\x00\x00\x00").unwrap();
            stream.read_exact(&mut [0; 10]).unwrap();
            Client(stream)
        }

        fn ask(&mut self, kind: u16, data: &[u8]) {
            let mut request = 0x2560_9513_u32.to_be_bytes().to_vec();
            request.extend([0, 0]);
            request.extend(kind.to_be_bytes());
            request.extend([0; 16]);
            request.extend(u32::try_from(data.len()).unwrap().to_be_bytes());
            request.extend(data);
            self.0.write_all(&request).unwrap();
            let mut reply = [0; 16];
            self.0.read_exact(&mut reply).unwrap();
            assert_eq!(reply[4..8], [0; 4], "no error");
        }
    }

    #[test]
    #[ignore = "needs nbdkit"]
    fn an_interrupt_of_the_caller_does_not_reach_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::new(folder.path().join("n1.disk"));
        disk.create(1 << 20, None).unwrap();
        disk.power_on().unwrap();
        // nbdkit writes its PID before it answers.
        let _client = Client::connect(&disk.socket);
        let group = nix::unistd::getpgid(Some(disk.process().pid().unwrap()));
        disk.power_off().unwrap();
        assert_ne!(group.unwrap(), nix::unistd::getpgrp());
    }

    #[test]
    #[ignore = "needs nbdkit"]
    fn power_loss_drops_unflushed_writes() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::new(folder.path().join("n1.disk"));
        disk.create(1 << 20, None).unwrap();
        disk.power_on().unwrap();
        let mut client = Client::connect(&disk.socket);
        client.ask(WRITE, &[1; 4096]);
        client.ask(FLUSH, &[]);
        client.ask(WRITE, &[2; 4096]);
        disk.power_off().unwrap();
        let mut found = [0; 4096];
        File::open(&disk.image).unwrap().read_exact_at(&mut found, 0).unwrap();
        assert!(found == [1; 4096], "what was flushed is there, what came later is not");
    }
}
