//! Tests of the division into blocks, and of the root digest.

use super::*;
use proptest::prelude::*;

fn manifest(sizes: &[u64], chunk: u64) -> Manifest {
    let mut m = run(rfc()).unwrap().manifest;
    m.files = sizes
        .iter()
        .map(|&size_bytes| ManifestFile {
            size_bytes,
            chunk_size_bytes: chunk,
            chunk_count: size_bytes.div_ceil(chunk),
            objects: ObjectIds::derived("p", size_bytes.div_ceil(chunk)),
            ..m.files[0].clone()
        })
        .collect();
    m.total_size_bytes = sizes.iter().sum();
    m
}

proptest! {
    /// Blocks tile every file exactly, in order; overlapping() agrees with a byte-by-byte model.
    #[test]
    fn blocks_cover_every_file_exactly_and_in_order(sizes in prop::collection::vec(0u64..40, 1..6), shift in 0u32..5, chunk in 1u64..20) {
        let m = manifest(&sizes, chunk);
        let map = BlockMap::new(&m, 1 << shift);
        let mut at = vec![0u64; sizes.len()];
        for b in 0..map.len() {
            let r = map.locate(b).unwrap();
            prop_assert_eq!(r.offset, at[r.file]);
            prop_assert!(r.len > 0 && r.len <= 1 << shift);
            prop_assert!(map.of_file(r.file).contains(&b));
            at[r.file] += u64::from(r.len);
        }
        prop_assert_eq!(&at, &sizes);
        prop_assert_eq!(map.locate(map.len()), None);
        for (f, file) in m.files.iter().enumerate() {
            for c in 0..file.chunk_count {
                let range = file.chunk_range(c);
                let want: Vec<u32> = map.of_file(f).filter(|&b| {
                    let r = map.locate(b).unwrap();
                    r.offset < range.end && r.offset + u64::from(r.len) > range.start
                }).collect();
                prop_assert_eq!(map.overlapping(f, range).collect::<Vec<_>>(), want);
            }
        }
    }

    #[test]
    fn block_sizes_are_in_range(total in 0u64..1 << 42) {
        let bs = block_size_for(total);
        prop_assert!(bs.is_power_of_two() && BLOCK_SIZE_RANGE.contains(&bs));
    }
}

#[test]
fn block_size_aims_for_two_thousand_blocks_within_its_limits() {
    assert_eq!(block_size_for(0), 256 << 10);
    assert_eq!(block_size_for(1 << 30), 1 << 20);
    assert_eq!(block_size_for(1 << 40), 4 << 20);
}

#[test]
fn root_digest_depends_on_every_input() {
    let m = manifest(&[10], 5).digest();
    let d = [Digest::sha256(b"a"), Digest::sha256(b"b")];
    let base = root(Algorithm::Blake3, 1, &m, &d);
    assert_ne!(base, root(Algorithm::Sha256, 1, &m, &d));
    assert_ne!(base, root(Algorithm::Blake3, 2, &m, &d));
    assert_ne!(base, root(Algorithm::Blake3, 1, &d[0], &d));
    assert_ne!(base, root(Algorithm::Blake3, 1, &m, &[d[1], d[0]]));
    assert_ne!(base, root(Algorithm::Blake3, 1, &m, &d[..1]));
}
