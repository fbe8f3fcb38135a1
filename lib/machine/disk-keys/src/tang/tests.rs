//! Tests of the key exchange against the real Tang server, `tangd`. The tool `jose` computes the expected values.

use std::fs;

use super::*;
use crate::testing::{Needle, shell};

/// A directory with the two keys of a Tang server: `signing` signs the advertisement (the list of public keys), and
/// `exchange` is used for the key exchange.
struct Tangd(tempfile::TempDir);

impl Tangd {
    fn new() -> Tangd {
        let folder = tempfile::tempdir().unwrap();
        shell(folder.path(), "mkdir keys; tangd-keygen keys signing exchange");
        Tangd(folder)
    }

    /// Runs a shell script, which finds `input` in a file of that name. Returns the script's output.
    fn run(&self, input: &str, script: &str) -> String {
        fs::write(self.0.path().join("input"), input).unwrap();
        String::from_utf8(shell(self.0.path(), script)).unwrap()
    }

    fn ask(&self, method: &str, path: &str, body: &str) -> Value {
        let request = format!("{method} {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let response = self.run(&request, "tangd keys < input");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).expect(&response)
    }

    fn thumbprint(&self, key: &str) -> String {
        self.run("", &format!("jose jwk thp -a S256 -i keys/{key}.jwk")).trim().to_owned()
    }

    /// Returns a new secret, and the LUKS token from which it can be recovered. The server's URL is left empty, so that
    /// a recovery's URL is only a path.
    fn bind(&self) -> (Secret, Value) {
        bind(&self.ask("GET", "/adv", ""), "", &self.thumbprint("signing")).unwrap()
    }

    fn recover(&self, token: &Value) -> Secret {
        let recovery = Recovery::new(token).unwrap();
        let answer = self.ask("POST", &recovery.url, &recovery.request.to_string());
        recovery.finish(&answer).unwrap()
    }
}

#[test]
#[ignore = "needs Tang and jose"]
fn an_advertisement_needs_the_signature_of_the_pinned_key() {
    let server = Tangd::new();
    let [signing, exchange] = ["signing", "exchange"].map(|key| server.thumbprint(key));
    let mut advertisement = server.ask("GET", "/adv", "");
    assert_eq!(jwk::thumbprint(&exchange_key(&advertisement, &signing).unwrap()), exchange);
    assert_eq!(exchange_key(&advertisement, &exchange), None);
    // Replacing the signed header with `{}` (in base64) invalidates the signature.
    advertisement["protected"] = "e30".into();
    assert_eq!(exchange_key(&advertisement, &signing), None);
}

/// The derivation of the secret must never change, because disks that earlier releases have encrypted depend on it.
#[test]
#[ignore = "needs Tang and jose"]
fn the_secret_is_the_x_coordinate_of_the_ecdh_result() {
    let server = Tangd::new();
    let json = |input: &Value, script| serde_json::from_str::<Value>(&server.run(&input.to_string(), script)).unwrap();
    let ecdh = |token: &Value| {
        let shared = json(&token["client"], "jose jwk exc -l keys/exchange.jwk -r input");
        Secret::from(jwk::decode(&shared["x"]).unwrap())
    };
    let (secret, mut token) = server.bind();
    assert_eq!(secret, ecdh(&token));
    // Recovery must also work for a client key that jose has generated.
    token["client"] = json(&json!({"alg": "ECMR", "crv": "P-521"}), "jose jwk gen -i input | jose jwk pub -i -");
    assert_eq!(server.recover(&token), ecdh(&token));
}

#[test]
#[ignore = "needs Tang and jose"]
fn requests_are_blinded_and_answers_must_lie_on_the_curve() {
    let (_, token) = Tangd::new().bind();
    let [first, second] = [(); 2].map(|()| Recovery::new(&token).unwrap());
    // Blinding mixes a random key into each request, so two requests for the same token differ.
    assert_ne!(first.request, second.request);
    let mut answer = second.request;
    // With the y of another key, the point is no longer on the curve.
    answer["y"] = token["client"]["y"].clone();
    assert!(matches!(first.finish(&answer), Err(Error::Key)));
}

#[test]
#[ignore = "needs Tang and jose"]
fn a_recovered_secret_does_not_stay_in_memory() {
    let server = Tangd::new();
    // A `Needle` can search the process's memory for the secret after the secret has been dropped.
    let needle = crate::wiping_stack(|| {
        let (secret, token) = server.bind();
        assert_eq!(server.recover(&token), secret);
        Needle::of(&secret)
    });
    assert!(!needle.is_in_memory());
}

#[test]
#[ignore = "needs Tang and jose"]
fn fuzz_tang_replies() {
    let server = Tangd::new();
    let signing = server.thumbprint("signing");
    let advertisement = server.ask("GET", "/adv", "");
    // The answer to a recovery is a single key.
    let answer = jwk::of(&exchange_key(&advertisement, &signing).unwrap());
    fuzzing::check(500, &[advertisement.to_string(), answer.to_string()], |bytes| {
        let Ok(reply) = serde_json::from_slice::<Value>(bytes) else { return false };
        exchange_key(&reply, &signing).is_some() || jwk::parse(&reply).is_some()
    });
}
