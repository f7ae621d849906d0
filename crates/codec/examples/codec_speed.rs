//! Measures the codec on one core: `codec_speed FILE [BASE_FILE]`, with safetensors or GGUF files.
//!
//! The times include copying each piece and its base from memory, as a node copies them from the page cache.

use mooncake_codec::{BaseIndex, Decoder, Encoder, Location, Tensors};
use std::{
    error::Error,
    time::{Duration, Instant},
};

const ROUNDS: usize = 5;

fn main() -> Result<(), Box<dyn Error>> {
    let mut files = Vec::new();
    for path in std::env::args().skip(1) {
        let bytes = std::fs::read(&path).map_err(|error| format!("{path}: {error}"))?;
        files.push((Tensors::read(&path, bytes.len() as u64, &mut &bytes[..])?, bytes));
    }
    let (tensors, bytes) = files.first().ok_or("usage: codec_speed FILE [BASE_FILE]")?;
    let index = files
        .get(1)
        .map(|(old, _)| BaseIndex::new([(0, old.clone())].into_iter()));
    let fill = |from: &[u8], out: &mut [u8]| {
        out.copy_from_slice(&from[..out.len()]);
        true
    };
    let mut base = |at: Location, out: &mut [u8]| fill(&files[1].1[at.offset as usize..], out);
    let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
    for block_bytes in [256 << 10, 4 << 20] {
        let (mut encoded, mut decoded, mut total) = (Vec::new(), vec![0; block_bytes], 0);
        let mut times = [[Duration::ZERO; 2]; ROUNDS];
        for [encoding, decoding] in &mut times {
            for (number, block) in bytes.chunks(block_bytes).enumerate() {
                let started = Instant::now();
                encoded.clear();
                let spans = tensors.spans((number * block_bytes) as u64, block.len(), index.as_ref());
                let mut read = |at: usize, out: &mut [u8]| fill(&block[at..], out);
                let done = encoder.encode(&spans, &mut read, &mut base, 2 * block_bytes, &mut encoded);
                done.ok_or("the block grew")?;
                let encoded_at = Instant::now();
                decoder.decode(&encoded, &mut base, &mut decoded[..block.len()])?;
                *decoding += encoded_at.elapsed();
                *encoding += encoded_at - started;
                assert!(decoded.starts_with(block), "block {number} differs");
                total += encoded.len();
            }
        }
        let [encode, decode] = [0, 1].map(|step| {
            let mut times = times.map(|round| round[step]);
            times.sort();
            bytes.len() as f64 / times[ROUNDS / 2].as_secs_f64() / 1e9
        });
        let share = 100.0 * total as f64 / (ROUNDS * bytes.len()) as f64;
        let kib = block_bytes >> 10;
        println!("{kib:4} KiB blocks: {share:.2} %, encode {encode:.2} GB/s, decode {decode:.2} GB/s");
    }
    Ok(())
}
