//! A search for inputs that break something, which needs no instrumented build.
//!
//! A target runs one input and notes what it saw: which error, which kind, which result. An input that
//! shows something new is kept and changed further, so the search goes on where nothing was yet. It
//! begins with good inputs and with a committed corpus, one input a line in hexadecimal:
//! `tests/corpus/NAME`. In every test run the seed and the number of inputs are the same.
//!
//! `DVS_FUZZ=600 cargo test -p dvs-dvk --test dvk fuzz::NAME` goes on for so many seconds, differently each
//! time, and adds what it finds to the corpus.
#![allow(dead_code)]

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Most bytes of an input.
const LONGEST: usize = 2048;
/// Numbers that programs are wrong about.
const ODD: [u32; 8] = [0, 1, 0x7f, 0xff, 0x7fff_ffff, 0x8000_0000, 0xffff_fffe, u32::MAX];

/// What one run of a target saw.
#[derive(Default)]
pub(crate) struct Seen(BTreeSet<u64>);

impl Seen {
    pub(crate) fn note(&mut self, what: impl Hash) {
        let mut hasher = DefaultHasher::new();
        what.hash(&mut hasher);
        self.0.insert(hasher.finish());
    }
}

fn text(input: &[u8]) -> String {
    input.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes(line: &str) -> Vec<u8> {
    let digits: Vec<u8> =
        line.chars().map(|c| c.to_digit(16).expect("hexadecimal") as u8).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

fn change(input: &mut Vec<u8>, other: &[u8], random: &mut StdRng) {
    for _ in 0..random.random_range(1..5) {
        let at = random.random_range(0..=input.len());
        let length = random.random_range(0..9).min(input.len() - at);
        match random.random_range(0..7) {
            0 if length > 0 => input[at] ^= 1 << random.random_range(0..8),
            1 if length > 0 => input[at] = random.random(),
            2 if length >= 4 => {
                let odd = ODD[random.random_range(0..ODD.len())];
                input[at..at + 4].copy_from_slice(&odd.to_le_bytes());
            }
            3 => drop(input.drain(at..at + length)),
            4 => {
                let copy = input[at..at + length].to_vec();
                input.splice(at..at, copy);
            }
            5 if !other.is_empty() => {
                let from = random.random_range(0..other.len());
                input.splice(at.., other[from..].iter().copied());
            }
            _ => input.insert(at, random.random()),
        }
    }
    input.truncate(LONGEST);
}

/// Runs the corpus of a target (below `tests`, of the calling crate) and at least `runs` changed
/// inputs.
pub(crate) fn search(
    corpus: &Path,
    good: &[Vec<u8>],
    runs: u64,
    mut target: impl FnMut(&[u8], &mut Seen),
) {
    let lines = std::fs::read_to_string(corpus).unwrap_or_default();
    let mut inputs: Vec<Vec<u8>> = good.to_vec();
    inputs.extend(lines.lines().map(bytes));
    let mut all = BTreeSet::new();
    let mut shows = |input: &[u8]| {
        let mut seen = Seen::default();
        if catch_unwind(AssertUnwindSafe(|| target(input, &mut seen))).is_err() {
            panic!(
                "an input breaks it; keep it as a line of {}: {}",
                corpus.display(),
                text(input)
            );
        }
        let before = all.len();
        all.extend(seen.0);
        all.len() > before
    };
    for input in &inputs {
        shows(input);
    }
    let seconds = std::env::var("DVS_FUZZ").ok().and_then(|seconds| seconds.parse().ok());
    let until = Instant::now() + Duration::from_secs(seconds.unwrap_or(0));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64;
    let mut random = StdRng::seed_from_u64(seconds.map_or(1, |_| now));
    let (mut new, mut run) = (Vec::new(), 0);
    while run < runs || Instant::now() < until {
        run += 1;
        let mut input = inputs[random.random_range(0..inputs.len())].clone();
        change(&mut input, &inputs[random.random_range(0..inputs.len())], &mut random);
        if shows(&input) {
            new.push(text(&input));
            inputs.push(input);
        }
    }
    println!("{run} inputs after {}, {} things seen", inputs.len() - new.len(), all.len());
    if seconds.is_some() && !new.is_empty() {
        let mut file = std::fs::File::options().append(true).create(true).open(corpus).unwrap();
        writeln!(file, "{}", new.join("\n")).unwrap();
    }
}
