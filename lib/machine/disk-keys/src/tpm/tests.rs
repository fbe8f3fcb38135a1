//! Sealing in swtpm, checked with tpm2-tools.

use std::fs;
use std::os::unix::net::UnixStream;

use super::*;
use crate::testing::{Trace, shell};

struct Swtpm {
    folder: tempfile::TempDir,
    /// Our commands and their responses, in turn.
    traffic: Vec<Vec<u8>>,
}

impl Swtpm {
    fn start() -> Swtpm {
        let folder = tempfile::tempdir().unwrap();
        let script = "swtpm socket --tpm2 --daemon --flags not-need-init,startup-clear --tpmstate dir=$PWD \
            --server type=unixio,path=$PWD/tpm --ctrl type=unixio,path=$PWD/tpm.ctrl --pid file=$PWD/pid";
        shell(folder.path(), script);
        Swtpm { folder, traffic: Vec::new() }
    }

    /// Runs one of tpm2-tools. There is no resource manager to remove the objects of earlier connections.
    fn tool(&self, command: &str) -> Vec<u8> {
        shell(
            self.folder.path(),
            &format!("export TPM2TOOLS_TCTI=swtpm:path=tpm; tpm2 flushcontext -t; tpm2 {command}"),
        )
    }

    fn connect(&mut self) -> Tpm<Bus<'_>> {
        self.tool("flushcontext -l");
        let stream = UnixStream::connect(self.folder.path().join("tpm")).unwrap();
        Tpm(Bus { stream, traffic: &mut self.traffic, is_noisy: false })
    }
}

impl Drop for Swtpm {
    fn drop(&mut self) {
        shell(self.folder.path(), "kill $(cat pid)");
    }
}

/// A connection that is recorded.
struct Bus<'a> {
    stream: UnixStream,
    traffic: &'a mut Vec<Vec<u8>>,
    /// Flips a bit of the unsealed secret.
    is_noisy: bool,
}

fn is_command(message: &[u8], (_, code): wire::Command) -> bool {
    message[6..10] == code.to_be_bytes()
}

impl Read for Bus<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(buffer)?;
        buffer[16] ^= u8::from(self.is_noisy && is_command(self.traffic.last().unwrap(), UNSEAL));
        self.traffic.push(buffer[..length].to_vec());
        Ok(length)
    }
}

impl Write for Bus<'_> {
    fn write(&mut self, command: &[u8]) -> io::Result<usize> {
        self.traffic.push(command.to_vec());
        self.stream.write(command)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn the_secret_is_neither_on_the_bus_nor_left_in_memory() {
    let mut tpm = Swtpm::start();
    let (secret, blob) = crate::wiping_stack(|| {
        let secret = secret_for(&Secret::random(64).unwrap());
        let blob = tpm.connect().seal(&secret).unwrap();
        assert_eq!(tpm.connect().unseal(&blob).unwrap(), secret);
        (Trace::of(&secret), Trace::of(&blob))
    });
    assert!(blob.is_in(&tpm.traffic.concat()));
    assert!(!secret.is_in(&tpm.traffic.concat()));
    assert!(!secret.is_in_memory());
    // Without a salt, the key of a session would follow from the nonces on the bus.
    let starts = tpm.traffic.iter().filter(|message| is_command(message, wire::START_AUTH_SESSION));
    assert_eq!(starts.map(|start| start[10..14] != wire::NO_HANDLE).collect::<Vec<_>>(), [true; 3]);
}

/// Disks depend on these templates and this policy, whichever version has sealed them, and in whichever session.
#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn tpm2_tools_unseal_our_blob_and_seal_one_that_we_unseal() {
    let mut tpm = Swtpm::start();
    let folder = tpm.folder.path().to_owned();
    tpm.tool(&format!("pcrextend 7:sha256={}", "7".repeat(64)));
    let ours = tpm.connect().seal(b"ours").unwrap();
    let (private, public) = ours.split_at(2 + Reader(&ours).sized().unwrap().len());
    for (name, bytes) in [("private", private), ("public", public), ("secret", &b"theirs"[..])] {
        fs::write(folder.join(name), bytes).unwrap();
    }
    let attributes = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda|restricted|decrypt";
    tpm.tool(&format!("createprimary -C o -G ecc256:null:aes128cfb -a '{attributes}' -c parent"));
    tpm.tool("load -C parent -r private -u public -c object");
    assert_eq!(tpm.tool("unseal -c object -p pcr:sha256:7,15"), b"ours");

    tpm.tool("createpolicy --policy-pcr -l sha256:7,15 -L policy");
    tpm.tool(
        "create -C parent -i secret -L policy -a 'fixedtpm|fixedparent|adminwithpolicy|noda' -r private -u public",
    );
    assert_eq!(*tpm.connect().unseal(&shell(&folder, "cat private public")).unwrap(), *b"theirs");
}

#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn noise_the_lock_and_another_tpm_yield_no_secret() {
    let mut tpm = Swtpm::start();
    let blob = tpm.connect().seal(b"secret").unwrap();
    let refuses = |tpm: Tpm<Bus<'_>>, reason: &str| {
        let error = tpm.unseal(&blob).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    refuses(Tpm(Bus { is_noisy: true, ..tpm.connect().0 }), "altered");
    tpm.connect().lock().unwrap();
    refuses(tpm.connect(), "Unseal with code 0x99d");
    refuses(Swtpm::start().connect(), "cleared or replaced");
}

/// A TPM that gives the same response to every command.
struct Answering(Vec<u8>);

impl Read for Answering {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.as_slice().read(buffer)
    }
}

impl Write for Answering {
    fn write(&mut self, command: &[u8]) -> io::Result<usize> {
        Ok(command.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn sealing_needs_both_pcrs_and_an_untouched_lock() {
    let response = |code: u32, rest: &[&[u8]]| [&[0; 6][..], &code.to_be_bytes(), &rest.concat()].concat();
    let no_pcrs = [0, 0, 0, 1, 0, 0x0B, 3, 0, 0, 0];
    for (response, reason) in [
        (response(0, &[&[0; 4], &no_pcrs, &[0; 4]]), "no SHA-256 bank"),
        (response(0, &[&[0; 4], PCRS, &[1; 72]]), "extended already"),
        (response(0x99D, &[]), "code 0x99d: the state or the keys of Secure Boot"),
        (response(0x1DF, &[]), "cleared or replaced"),
        (vec![0; 9], "too short"),
    ] {
        let error = Tpm(Answering(response)).seal(b"secret").unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn only_a_tpm_without_sha256_may_stay_unlocked() {
    for (code, is_safe) in [(0_u32, true), (0x1C3, true), (0x101, false), (0x907, false)] {
        assert_eq!(Tpm(Answering([&[0; 6][..], &code.to_be_bytes()].concat())).lock().is_ok(), is_safe, "{code:#x}");
    }
}

/// Answers each command with the next of a series of sized buffers.
struct Replay<'a>(Reader<'a>);

impl Read for Replay<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.sized().unwrap_or_default().read(buffer)
    }
}

impl Write for Replay<'_> {
    fn write(&mut self, command: &[u8]) -> io::Result<usize> {
        Ok(command.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Recorded responses are parsed up to the last check, that of the HMAC, which belongs to another session.
#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn fuzz_tpm_responses() {
    let mut tpm = Swtpm::start();
    let blob = tpm.connect().seal(b"secret").unwrap();
    tpm.traffic.clear();
    tpm.connect().unseal(&blob).unwrap();
    let seed: Vec<u8> = tpm.traffic.iter().skip(1).step_by(2).flat_map(|it| sized(&[it.as_slice()])).collect();
    fuzzing::check(500, &[seed], |responses| {
        matches!(Tpm(Replay(Reader(responses))).unseal(&blob).unwrap_err(), Error::Altered)
    });
}
