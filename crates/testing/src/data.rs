//! Generates large amounts of test data. This is fast because this crate is always optimized, unlike its callers.

use rand::RngExt;

/// Fills the buffer with incompressible bytes that depend only on `state`, which must not be 0 (xorshift64*).
pub fn fill_noise(buffer: &mut [u8], state: &mut u64) {
    let mut next = || {
        *state ^= *state >> 12;
        *state ^= *state << 25;
        *state ^= *state >> 27;
        state.wrapping_mul(0x2545_F491_4F6C_DD1D).to_le_bytes()
    };
    let (words, rest) = buffer.as_chunks_mut();
    words.fill_with(&mut next);
    rest.copy_from_slice(&next()[..rest.len()]);
}

/// Incompressible bytes that depend only on the seed.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fill_noise(&mut bytes, &mut (seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1));
    bytes
}

/// Compressible bytes whose period divides no block size.
pub fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 / 7) as u8).collect()
}

/// Adds less than 16 to each byte, depending on the seed.
pub fn add_noise(bytes: &mut [u8], seed: u64) {
    for (change, byte) in noise(seed, bytes.len()).into_iter().zip(bytes) {
        *byte = byte.wrapping_add(change % 16);
    }
}

/// The bytes of `count` random BF16 numbers with a roughly normal distribution.
pub fn normal_bf16(count: usize) -> Vec<u8> {
    let mut rng = rand::rng();
    let mut number = || {
        let sum: f32 = rng.random::<[i16; 4]>().map(f32::from).iter().sum();
        (((sum / 2e6).to_bits() >> 16) as u16).to_le_bytes()
    };
    (0..count).flat_map(|_| number()).collect()
}

/// Adds or subtracts up to `units` in a random fraction `share` of the 16-bit words.
pub fn perturb(bytes: &mut [u8], share: f64, units: i16) {
    let mut rng = rand::rng();
    for word in bytes.as_chunks_mut().0 {
        if rng.random_bool(share) {
            let change = rng.random_range(1..=units) * if rng.random() { 1 } else { -1 };
            *word = u16::from_le_bytes(*word)
                .wrapping_add_signed(change)
                .to_le_bytes();
        }
    }
}
