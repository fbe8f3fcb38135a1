//! Tests of sealing against the TPM emulator swtpm, including compatibility with tpm2-tools.
//!
//! A secret is sealed to PCR 7 (the Secure Boot state) and PCR 15. *Locking* extends PCR 15, so that the TPM refuses to
//! unseal until the next boot. The *bus* is the connection to the TPM, which an attacker could read or alter.

use std::fs;
use std::os::unix::net::UnixStream;

use super::*;
use crate::testing::{Needle, shell};

struct Swtpm {
    folder: tempfile::TempDir,
    /// Our commands and their responses, alternating.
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

    /// Runs one of tpm2-tools. It first flushes the objects of earlier connections, because no resource manager does
    /// that here.
    fn tool(&self, command: &str) -> Vec<u8> {
        shell(
            self.folder.path(),
            &format!("export TPM2TOOLS_TCTI=swtpm:path=tpm; tpm2 flushcontext -t; tpm2 {command}"),
        )
    }

    fn connect(&mut self) -> Tpm<Bus<'_>> {
        self.tool("flushcontext -l");
        let stream = UnixStream::connect(self.folder.path().join("tpm")).unwrap();
        Tpm(Bus { stream, traffic: &mut self.traffic, alters_secret: false })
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
    /// If true, a bit of the secret is flipped in the response to Unseal.
    alters_secret: bool,
}

fn is_command(message: &[u8], (_, code): wire::Command) -> bool {
    // The command code follows a tag of 2 bytes and a size of 4.
    message[6..10] == code.to_be_bytes()
}

impl Read for Bus<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(buffer)?;
        // The secret follows the header (10 bytes), the size of the parameters (4) and its own size (2).
        if self.alters_secret && is_command(self.traffic.last().unwrap(), UNSEAL) {
            buffer[16] ^= 1;
        }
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
    // A `Needle` is an excerpt of a value, disguised so that a search of memory does not find the excerpt itself.
    let (secret, blob) = crate::wiping_stack(|| {
        let secret = secret_for(&Secret::random(64).unwrap());
        let blob = tpm.connect().seal(&secret).unwrap();
        assert_eq!(tpm.connect().unseal(&blob).unwrap(), secret);
        (Needle::of(&secret), Needle::of(&blob))
    });
    // The sealed blob does cross the bus, which proves that the search works.
    assert!(blob.is_in(&tpm.traffic.concat()));
    assert!(!secret.is_in(&tpm.traffic.concat()));
    assert!(!secret.is_in_memory());
    // Without a salt, a session's key could be derived from the nonces on the bus. Bytes 10 to 14 of StartAuthSession
    // are the handle of the key that protects the salt. All three sessions (two to seal, one to unseal) must name such
    // a key.
    let starts = tpm.traffic.iter().filter(|message| is_command(message, wire::START_AUTH_SESSION));
    assert_eq!(starts.map(|start| start[10..14] != wire::NO_HANDLE).collect::<Vec<_>>(), [true; 3]);
}

/// The key templates and the policy must never change, because disks that earlier releases have sealed depend on them.
#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn tpm2_tools_unseal_our_blob_and_seal_one_that_we_unseal() {
    let mut tpm = Swtpm::start();
    let folder = tpm.folder.path().to_owned();
    // Give PCR 7 an arbitrary value, so that it differs from PCR 15.
    tpm.tool(&format!("pcrextend 7:sha256={}", "7".repeat(64)));
    let ours = tpm.connect().seal(b"ours").unwrap();
    // The blob is two sized buffers, each of which starts with a length of 2 bytes.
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
fn unsealing_fails_with_an_altered_response_after_locking_and_on_another_tpm() {
    let mut tpm = Swtpm::start();
    let blob = tpm.connect().seal(b"secret").unwrap();
    let assert_refused = |tpm: Tpm<Bus<'_>>, reason: &str| {
        let error = tpm.unseal(&blob).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    let Tpm(bus) = tpm.connect();
    assert_refused(Tpm(Bus { alters_secret: true, ..bus }), "altered");
    tpm.connect().lock().unwrap();
    // 0x99d is TPM_RC_POLICY_FAIL.
    assert_refused(tpm.connect(), "Unseal with code 0x99d");
    assert_refused(Swtpm::start().connect(), "cleared or replaced");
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
fn sealing_fails_if_the_pcrs_are_missing_already_extended_or_unreadable() {
    // A response has a tag and a size (6 bytes, left as zeros), the response code, and then the parameters.
    let response = |code: u32, rest: &[&[u8]]| [&[0; 6][..], &code.to_be_bytes(), &rest.concat()].concat();
    // Like `PCRS`, but with no PCR selected.
    let no_pcrs = [0, 0, 0, 1, 0, 0x0B, 3, 0, 0, 0];
    // Each row has a response to PCR_Read and a part of the expected error. The parameters of a successful response are
    // an update counter of 4 bytes, the selected PCRs, and their values.
    for (response, reason) in [
        // The TPM returns no PCR values. The last four bytes are the number of values.
        (response(0, &[&[0; 4], &no_pcrs, &[0; 4]]), "no SHA-256 bank"),
        // PCR 15 is not zero, so the TPM is already locked. The 72 bytes stand for the number of values (4 bytes) and
        // the values of PCR 7 and PCR 15, each with a length (2) and a digest (32).
        (response(0, &[&[0; 4], PCRS, &[1; 72]]), "extended already"),
        // TPM_RC_POLICY_FAIL.
        (response(0x99D, &[]), "code 0x99d: the state or the keys of Secure Boot"),
        // TPM_RC_INTEGRITY.
        (response(0x1DF, &[]), "cleared or replaced"),
        // The header of 10 bytes is incomplete.
        (vec![0; 9], "too short"),
    ] {
        let error = Tpm(Answering(response)).seal(b"secret").unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn locking_ignores_only_the_error_of_a_tpm_without_sha256() {
    // The codes are success, TPM_RC_HASH, TPM_RC_FAILURE and TPM_RC_LOCALITY. TPM_RC_HASH is harmless, because a TPM
    // without SHA-256 PCRs cannot unseal the secret anyway.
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

/// Replayed responses pass every step except the final HMAC check, because they were recorded in another session.
/// `Error::Altered` therefore means that an input was parsed completely.
#[test]
#[ignore = "needs swtpm and tpm2-tools"]
fn fuzz_tpm_responses() {
    let mut tpm = Swtpm::start();
    let blob = tpm.connect().seal(b"secret").unwrap();
    tpm.traffic.clear();
    tpm.connect().unseal(&blob).unwrap();
    // Commands and responses alternate in `traffic`, so this takes only the responses.
    let seed: Vec<u8> = tpm.traffic.iter().skip(1).step_by(2).flat_map(|it| sized(&[it.as_slice()])).collect();
    fuzzing::check(500, &[seed], |responses| {
        matches!(Tpm(Replay(Reader(responses))).unseal(&blob).unwrap_err(), Error::Altered)
    });
}
