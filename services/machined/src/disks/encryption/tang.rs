//! The client of a Tang key server: the McCallum-Relyea exchange on the curve P-521.
//!
//! The secret is the result of ECDH between the server's key and one of ours, whose private half is thrown away. To
//! get it again, the server multiplies our public half, hidden by the addition of a random point. So neither the server
//! nor the network learns the secret, and plain or unverified HTTP is enough.

use std::sync::LazyLock;
use std::time::Duration;

use aws_lc_rs::agreement::{self, ECDH_P521, PrivateKey};
use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use daemon::Failure;
use daemon::web::Client;
use http::{Method, Request, StatusCode};
use machine_config::KeyServer;
use num_bigint::BigUint;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The type of the LUKS2 token.
pub(super) const TOKEN: &str = "corten-tang";

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_BYTES: usize = 1 << 16;
const COORDINATE_BYTES: usize = 66;
static PRIME: LazyLock<BigUint> = LazyLock::new(|| (BigUint::from(1u8) << 521) - 1u8);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", daemon::chain(&**.0))]
    Request(Failure),
    #[error("it answers {0}")]
    Status(StatusCode),
    #[error("it has not signed its keys with the one that keyServer.thumbprint names; see tang-show-keys")]
    Untrusted,
    #[error("a key is missing, or is no point of the curve P-521")]
    Key,
    #[error("the machine has no address")]
    Offline,
}

/// Makes a new secret, and the token from which the server helps to recover it.
pub(super) async fn bind(server: &KeyServer) -> Result<(Vec<u8>, Value), Error> {
    let advertisement = ask(Method::GET, format!("{}/adv", server.url), String::new()).await?;
    let theirs = exchange_key(&advertisement, &server.thumbprint).ok_or(Error::Untrusted)?;
    let (ours, secret) = exchange(&theirs).ok_or(Error::Key)?;
    let KeyServer { url, thumbprint } = server;
    let token =
        json!({"type": TOKEN, "url": url, "thumbprint": thumbprint, "server": theirs.jwk(), "client": ours.jwk()});
    Ok((coordinate(&secret.x), token))
}

/// Returns two candidates, one of which is the secret.
pub(super) async fn recover(token: &Value) -> Result<[Vec<u8>; 2], Error> {
    let point = |jwk: &Value| Point::from_jwk(jwk).ok_or(Error::Key);
    let (theirs, ours) = (point(&token["server"])?, point(&token["client"])?);
    let (blind, offset) = exchange(&theirs).ok_or(Error::Key)?;
    let url = format!("{}/rec/{}", token["url"].as_str().unwrap_or_default(), theirs.thumbprint());
    let answer = ask(Method::POST, url, ours.add(&blind).ok_or(Error::Key)?.jwk().to_string()).await?;
    unblind(&point(&answer)?, &offset).ok_or(Error::Key)
}

async fn ask(method: Method, url: String, body: String) -> Result<Value, Error> {
    let call = async {
        let request = Request::builder().method(method).uri(url).header("content-type", "application/jwk+json");
        let client = Client::new(pki::unverified_client());
        let response = client.fetch(request.body(body.into())?, MAX_BYTES).await?;
        Ok::<_, Failure>((response.status(), response.into_body()))
    };
    let answer = tokio::time::timeout(TIMEOUT, call).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    match answer.map_err(Error::Request)? {
        (StatusCode::OK, bytes) => serde_json::from_slice(&bytes).map_err(|error| Error::Request(error.into())),
        (status, _) => Err(Error::Status(status)),
    }
}

/// Finds the key for exchanges in an advertisement, a JWS (RFC 7515), if the pinned key has signed it.
fn exchange_key(advertisement: &Value, thumbprint: &str) -> Option<Point> {
    let payload = advertisement["payload"].as_str()?;
    let set: Value = serde_json::from_slice(&decode(&advertisement["payload"])?).ok()?;
    let keys = set["keys"].as_array()?;
    let signer = keys.iter().filter_map(Point::from_jwk).find(|key| key.thumbprint() == thumbprint)?;
    let signer = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, signer.encoded());
    let is_valid = |entry: &Value| {
        let message = format!("{}.{payload}", entry["protected"].as_str().unwrap_or_default());
        decode(&entry["signature"]).is_some_and(|signature| signer.verify(message.as_bytes(), &signature).is_ok())
    };
    // A single signature is not in a list.
    let mut signatures = advertisement["signatures"].as_array().into_iter().flatten().chain([advertisement]);
    let key = keys.iter().filter(|key| key["alg"] == "ECMR").find_map(Point::from_jwk);
    key.filter(|_| signatures.any(is_valid))
}

/// Runs ECDH with a new key. Returns its public half and the shared point, whose `y` may have the wrong sign.
fn exchange(theirs: &Point) -> Option<(Point, Point)> {
    let private = PrivateKey::generate(&ECDH_P521).ok()?;
    let public = private.compute_public_key().ok()?;
    let (x, y) = public.as_ref().get(1..)?.split_at_checked(COORDINATE_BYTES)?;
    let peer = agreement::UnparsedPublicKey::new(&ECDH_P521, theirs.encoded());
    let shared = agreement::agree(&private, peer, (), |x| Ok(BigUint::from_bytes_be(x))).ok()?;
    Some((Point::from_bytes(x, y), theirs.on_same_curve(shared)))
}

/// Removes the offset from the server's answer, for both signs that the offset may have.
fn unblind(answer: &Point, offset: &Point) -> Option<[Vec<u8>; 2]> {
    let negated = Point { x: offset.x.clone(), y: minus(&PRIME, &offset.y) };
    Some([coordinate(&answer.add(offset)?.x), coordinate(&answer.add(&negated)?.x)])
}

/// A point of the curve y² = x³ - 3x + b. aws-lc-rs does the multiplications, but offers no addition.
#[derive(Debug, PartialEq, Eq)]
struct Point {
    x: BigUint,
    y: BigUint,
}

impl Point {
    fn from_bytes(x: &[u8], y: &[u8]) -> Point {
        Point { x: BigUint::from_bytes_be(x) % &*PRIME, y: BigUint::from_bytes_be(y) % &*PRIME }
    }

    fn from_jwk(jwk: &Value) -> Option<Point> {
        (jwk["crv"] == "P-521").then_some(Point::from_bytes(&decode(&jwk["x"])?, &decode(&jwk["y"])?))
    }

    fn jwk(&self) -> Value {
        let [x, y] = self.in_base64();
        json!({"alg": "ECMR", "crv": "P-521", "kty": "EC", "x": x, "y": y})
    }

    /// Returns the name of a key according to RFC 7638.
    fn thumbprint(&self) -> String {
        let [x, y] = self.in_base64();
        URL_SAFE_NO_PAD.encode(Sha256::digest(format!(r#"{{"crv":"P-521","kty":"EC","x":"{x}","y":"{y}"}}"#)))
    }

    fn in_base64(&self) -> [String; 2] {
        [&self.x, &self.y].map(|number| URL_SAFE_NO_PAD.encode(coordinate(number)))
    }

    /// Returns the uncompressed form of SEC 1.
    fn encoded(&self) -> Vec<u8> {
        [vec![4], coordinate(&self.x), coordinate(&self.y)].concat()
    }

    /// Returns `None` if both points have the same `x`, which random ones never do.
    fn add(&self, other: &Point) -> Option<Point> {
        let slope = minus(&other.y, &self.y) * minus(&other.x, &self.x).modinv(&PRIME)?;
        let x = minus(&(&slope * &slope), &(&self.x + &other.x));
        Some(Point { y: minus(&(slope * minus(&self.x, &x)), &self.y), x })
    }

    /// Returns one of the two points with this `x`.
    fn on_same_curve(&self, x: BigUint) -> Point {
        let cubic = |x: &BigUint| minus(&x.pow(3), &(x * 3u8));
        let b = minus(&self.y.pow(2), &cubic(&self.x));
        // The prime is 3 modulo 4, so this power is a square root.
        Point { y: (cubic(&x) + b).modpow(&((&*PRIME + 1u8) / 4u8), &PRIME), x }
    }
}

/// Subtracts modulo the curve's prime.
fn minus(a: &BigUint, b: &BigUint) -> BigUint {
    (a + &*PRIME - b % &*PRIME) % &*PRIME
}

fn coordinate(number: &BigUint) -> Vec<u8> {
    let mut bytes = number.to_bytes_le();
    bytes.resize(COORDINATE_BYTES, 0);
    bytes.reverse();
    bytes
}

fn decode(text: &Value) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.as_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer of tangd 11 to `GET /adv`, with the thumbprints of its two keys.
    const ADVERTISEMENT: &str = include_str!("advertisement.json");
    const SIGNING_KEY: &str = "2sJoE6gOU5MahV4N5PxYFoGhW18XCiO1u4sOjvMYF24";
    const EXCHANGE_KEY: &str = "JnFcxG4TnWwsdWqr1xgo7GhRyzOX9E25yi7MY0pT1Vc";

    fn advertisement() -> Value {
        serde_json::from_str(ADVERTISEMENT).unwrap()
    }

    #[test]
    fn an_advertisement_needs_the_signature_of_the_pinned_key() {
        let mut advertisement = advertisement();
        assert_eq!(exchange_key(&advertisement, SIGNING_KEY).unwrap().thumbprint(), EXCHANGE_KEY);
        assert_eq!(exchange_key(&advertisement, EXCHANGE_KEY), None);
        advertisement["protected"] = "e30".into();
        assert_eq!(exchange_key(&advertisement, SIGNING_KEY), None);
    }

    #[test]
    fn the_answer_to_a_blinded_request_yields_the_secret() {
        let theirs = exchange_key(&advertisement(), SIGNING_KEY).unwrap();
        let private = PrivateKey::generate(&ECDH_P521).unwrap();
        let multiply = |point: &Point| {
            let peer = agreement::UnparsedPublicKey::new(&ECDH_P521, point.encoded());
            theirs.on_same_curve(agreement::agree(&private, peer, (), |x| Ok(BigUint::from_bytes_be(x))).unwrap())
        };
        let public = private.compute_public_key().unwrap();
        let server = Point::from_bytes(&public.as_ref()[1..67], &public.as_ref()[67..]);
        let ((ours, secret), (blind, offset)) = (exchange(&server).unwrap(), exchange(&server).unwrap());
        let answer = multiply(&ours.add(&blind).unwrap());
        assert!(unblind(&answer, &offset).unwrap().contains(&coordinate(&secret.x)));
    }
}
