//! Bearer tokens, their file, and what each may use at a time.

use dvs_api::Failure;
use dvs_api::sync::lock;
use dvs_engine::Engine;
use dvs_engine::text_file::of_file;
use dvs_image::{Digest, digest_of};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

const MIN_LENGTH: usize = 16;
/// Requests of one token: per second, in one burst, and in progress.
pub(super) const RATE: u32 = 50;
const BURST: u32 = 200;
pub(super) const MAX_REQUESTS: usize = 32;
pub(super) const MAX_STREAMS: usize = 32;

/// By the digest of the secret, so that the time of a lookup says nothing about any secret.
pub(super) type Tokens = BTreeMap<Digest, Arc<Token>>;

pub(super) struct Token {
    pub(super) name: String,
    pub(super) is_admin: bool,
    pub(super) requests: Arc<Semaphore>,
    pub(super) streams: Arc<Semaphore>,
    /// When its whole burst is available again.
    refilled: Mutex<Instant>,
}

impl Token {
    fn new(name: &str, is_admin: bool) -> Arc<Token> {
        let [requests, streams] =
            [MAX_REQUESTS, MAX_STREAMS].map(|count| Arc::new(Semaphore::new(count)));
        Arc::new(Token {
            name: name.into(),
            is_admin,
            requests,
            streams,
            refilled: Mutex::new(Instant::now()),
        })
    }

    /// Counts a request, unless it exceeds the rate.
    pub(super) fn admits(&self, now: Instant) -> bool {
        let (mut refilled, cost) = (lock(&self.refilled), Duration::from_secs(1) / RATE);
        let next = now.max(*refilled) + cost;
        (next <= now + BURST * cost).then(|| *refilled = next).is_some()
    }
}

/// One administrative token, and its secret.
pub(super) fn generate() -> (Tokens, String) {
    let secret = format!("{:032x}", u128::from_le_bytes(dvs_dvk::tls::secret()));
    ([(digest_of(secret.as_bytes()), Token::new("admin", true))].into(), secret)
}

pub(super) fn read(engine: &Engine, path: &Path) -> Result<Tokens, Failure> {
    let text = std::fs::File::open(path)
        .and_then(dvs_engine::text_file::read_text)
        .map_err(of_file(path))?;
    let tokens = parse(&text).map_err(|why| Failure::new(format!("{}: {why}", path.display())))?;
    if path.metadata().is_ok_and(|it| it.mode() & 0o006 != 0) {
        engine
            .warn(&format!("other users can access the tokens; run: chmod 600 {}", path.display()));
    }
    Ok(tokens)
}

/// Errors never quote a line, which may hold a secret.
fn parse(text: &str) -> Result<Tokens, String> {
    let mut tokens = Tokens::new();
    for (line, number) in text.lines().zip(1..) {
        let wrong = |why: &str| Err(format!("line {number}: {why}"));
        let (name, role, secret) = match *Vec::from_iter(
            line.split_whitespace().take_while(|word| !word.starts_with('#')),
        ) {
            [] => continue,
            [secret] if !secret.contains([':', ',']) => ("admin", "admin", secret),
            [name, role @ ("admin" | "read"), secret] => (name, role, secret),
            _ => return wrong("write NAME admin TOKEN, or NAME read TOKEN"),
        };
        if secret.len() < MIN_LENGTH
            || !secret.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._~+/=".contains(&it))
        {
            return wrong(&format!(
                "a token has at least {MIN_LENGTH} letters, digits or -._~+/=; make one with: openssl rand -hex 16"
            ));
        }
        if tokens.insert(digest_of(secret.as_bytes()), Token::new(name, role == "admin")).is_some()
        {
            return wrong("an earlier line has the same token; give each its own");
        }
    }
    if tokens.is_empty() {
        Err("it has no token; add a line: NAME admin TOKEN".into())
    } else {
        Ok(tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    const SECRET: &str = "0123456789abcdef";

    #[test]
    fn a_burst_is_followed_by_the_rate() {
        let (token, start) = (Token::new("a", false), Instant::now());
        let admitted = |second| {
            (0..1000).filter(|_| token.admits(start + Duration::from_secs(second))).count() as u32
        };
        assert_eq!([0, 1, 1, 100].map(admitted), [BURST, RATE, 0, BURST]);
    }

    #[test]
    fn no_file_leaks_a_secret_or_promotes_a_reader() {
        let (pieces, mut random) =
            (["é ", "read ", "#", "\n", "\t", ":", SECRET], StdRng::seed_from_u64(0));
        let mut readers = 0;
        for length in 0..20_000 {
            let text = String::from_iter(
                (0..length % 7).map(|_| pieces[random.random_range(0..pieces.len())]),
            );
            match parse(&text) {
                Ok(tokens) if text.lines().all(|line| !line.trim().starts_with(SECRET)) => {
                    assert!(tokens.values().all(|it| !it.is_admin), "{text}");
                    readers += 1;
                }
                other => assert!(!other.err().unwrap_or_default().contains(SECRET)),
            }
        }
        assert!(readers > 10);
    }
}
