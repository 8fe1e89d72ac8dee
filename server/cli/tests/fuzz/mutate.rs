//! A seeded random generator, and the mutations that it applies to valid inputs.

/// Maximum size of a mutated input; inputs read from files may be larger.
pub(crate) const INPUT_BYTES_MAX: usize = 64 << 10;

/// A seeded random generator.
pub(crate) struct Rng(fastrand::Rng);

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(fastrand::Rng::with_seed(seed))
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// A number below `limit`, or 0 if `limit` is 0.
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0.usize(..limit.max(1))
    }
}

/// A corpus input with a few mutations.
pub(crate) fn mutated_input(corpus: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let mut bytes = corpus[rng.below(corpus.len())].clone();
    // Inputs with few mutations get deep into a decoder; those with many reach rare paths.
    let mutations_max = 1 + rng.below(6);
    for _ in 0..=rng.below(mutations_max) {
        mutate_once(&mut bytes, corpus, rng);
    }
    bytes
}

fn mutate_once(bytes: &mut Vec<u8>, corpus: &[Vec<u8>], rng: &mut Rng) {
    let at = rng.below(bytes.len() + 1);
    match rng.below(10) {
        0 => bytes.truncate(at),
        1 => bytes.insert(at, rng.next_u64() as u8),
        2 if !bytes.is_empty() => drop(bytes.remove(at % bytes.len())),
        3 if !bytes.is_empty() => {
            let at = at % bytes.len();
            bytes[at] ^= 1 << rng.below(8);
        }
        4 if !bytes.is_empty() => {
            let at = at % bytes.len();
            bytes[at] = [0, 1, 0x7f, 0x80, 0xff][rng.below(5)];
        }
        5 => {
            // Use an eight-byte integer, because lengths and offsets have that size.
            let word = [0, 1, u64::MAX, 1 << 63, 1 << 31, rng.next_u64()][rng.below(6)];
            for (byte, new) in bytes.iter_mut().skip(at).zip(word.to_le_bytes()) {
                *byte = new;
            }
        }
        6 => {
            let other = &corpus[rng.below(corpus.len())];
            let from = rng.below(other.len() + 1);
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
        7 if at < bytes.len() => {
            let length = rng.below(64).min(bytes.len() - at);
            repeat(bytes, at, length, 1);
        }
        // Repeat a short part often enough to expose a decoder that allocates a lot of memory for each copy.
        8 if at < bytes.len() && rng.below(8) == 0 => {
            let length = (1 + rng.below(8)).min(bytes.len() - at);
            repeat(bytes, at, length, rng.below(20_000));
        }
        _ => {
            let length = rng.below(20);
            bytes.extend((0..length).map(|_| rng.next_u64() as u8));
        }
    }
}

/// Repeats the `length` bytes at `at`, by inserting further copies directly after them.
fn repeat(bytes: &mut Vec<u8>, at: usize, length: usize, times: usize) {
    let capacity = INPUT_BYTES_MAX.saturating_sub(bytes.len());
    let part = bytes[at..at + length]
        .repeat(times)
        .into_iter()
        .take(capacity.max(length));
    bytes.splice(at..at, part);
}
