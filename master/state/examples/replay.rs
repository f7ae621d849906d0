//! Replays logs from standard input, and prints the result and the state's digest after each entry.
//!
//! A line is `snapshot HEX`, which replaces the state, or `INDEX HEX`, an entry. `scripts/test-replay.sh` also builds this
//! file against the last release, so it uses only released items.

use mooncake_state::State;
use std::{
    error::Error,
    io::{self, Write},
};

fn main() -> Result<(), Box<dyn Error>> {
    let (mut state, mut out) = (State::new(), io::BufWriter::new(io::stdout().lock()));
    for line in io::stdin().lines() {
        let line = line?;
        let (index, hex) = line.split_once(' ').ok_or("a line has two words")?;
        let bytes = hex
            .as_bytes()
            .chunks(2)
            .map(|pair| Ok(u8::from_str_radix(str::from_utf8(pair)?, 16)?));
        let bytes = bytes.collect::<Result<Vec<_>, Box<dyn Error>>>()?;
        if index == "snapshot" {
            state = State::decode_snapshot(&bytes)?;
        } else {
            write!(out, "{:?} ", state.apply_encoded(index.parse()?, &bytes)?)?;
        }
        // Up to release 0.6.0, the digest below cluster version 12 was computed over the old snapshot formats, so it is
        // not comparable.
        let digest = (state.cluster_version() >= 12).then(|| state.digest().to_string());
        writeln!(out, "{index} {}", digest.unwrap_or_default())?;
    }
    Ok(out.flush()?)
}
