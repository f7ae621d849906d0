//! Compares random sequences of operations and restarts with a reference map.

use super::*;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Op {
    Write(u32, u64),
    WriteWrong(u32),
    Forget(Vec<u32>),
    Flush,
    /// Restarts the store, and flips a bit in each of these blocks while it is closed.
    Restart(Vec<u32>),
    PublishWrong,
    Publish,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        12 => (0u32..5, 0u64..3).prop_map(|(b, v)| Op::Write(b, v)),
        2 => (0u32..5).prop_map(Op::WriteWrong),
        2 => prop::collection::vec(0u32..5, 0..3).prop_map(Op::Forget),
        1 => Just(Op::Flush),
        2 => prop::collection::vec(0u32..5, 0..2).prop_map(Op::Restart),
        1 => Just(Op::PublishWrong),
        1 => Just(Op::Publish),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// The reference maps each held block to the variant of bytes that was written to it.
    #[test]
    #[ignore = "a simulation"]
    fn random_operations_match_a_reference_map(ops in prop::collection::vec(op(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        let m = usual();
        let mut store = open(dir.path());
        let mut copy = store.begin(new(&m)).unwrap();
        let mut held: BTreeMap<u32, u64> = BTreeMap::new();
        let mut order: Vec<u32> = Vec::new();
        let mut staged = false;
        for op in ops {
            match op {
                Op::Write(b, v) => {
                    let data = bytes(&copy, b, v);
                    let result = copy.write_block(b, &Algorithm::Blake3.digest(&data), &data);
                    match held.get(&b) {
                        Some(&have) if have != v => {
                            let refused = matches!(result, Err(WriteError::AlreadyHeld { .. }));
                            prop_assert!(refused);
                        }
                        Some(_) => prop_assert!(result.is_ok()),
                        None => {
                            prop_assert!(result.is_ok());
                            held.insert(b, v);
                            order.push(b);
                        }
                    }
                }
                Op::WriteWrong(b) => {
                    let wrong = copy.write_block(b, &Digest::sha256(b"no"), &bytes(&copy, b, 0));
                    let refused = matches!(wrong, Err(WriteError::DigestMismatch { .. }));
                    prop_assert!(refused);
                }
                Op::Forget(blocks) => {
                    let result = copy.forget(&blocks);
                    prop_assert_eq!(result.is_ok(), !staged);
                    if !staged {
                        held.retain(|b, _| !blocks.contains(b));
                    }
                }
                Op::Flush => copy.flush().unwrap(),
                Op::Restart(flipped) => {
                    drop((store, copy));
                    if !staged {
                        for b in flipped.iter().collect::<std::collections::BTreeSet<_>>() {
                            let range = mooncake_proto::manifest::BlockMap::new(&m, BLOCK).locate(*b).unwrap();
                            flip(&staging_file(dir.path(), &m, &m.files[range.file].path), range.offset + 3);
                            held.remove(b);
                        }
                    }
                    store = open(dir.path());
                    copy = store.begin(new(&m)).unwrap();
                    order = copy.added(0);
                    let mut sorted = order.clone();
                    sorted.sort();
                    prop_assert_eq!(sorted, held.keys().copied().collect::<Vec<_>>());
                }
                Op::PublishWrong => {
                    let seal = Seal { block_size_bytes: BLOCK, algorithm: Algorithm::Blake3, root: Digest::sha256(b"no") };
                    prop_assert!(copy.publish(&seal).is_err());
                }
                Op::Publish => {
                    if let Some(seal) = copy.seal_if_whole() {
                        let path = copy.publish(&seal).unwrap();
                        prop_assert!(path.join("sub/dir/b.bin").exists());
                        staged = true;
                    }
                }
            }
            let whole = held.len() == 5;
            prop_assert_eq!(copy.added(0), order.clone());
            prop_assert_eq!(copy.have_count() as usize, held.len());
            prop_assert_eq!(copy.seal_if_whole().is_some(), whole);
            let is_staged = matches!(copy.state(), CopyState::Staged { .. });
            prop_assert_eq!(is_staged, staged);
            let mut verified = 0;
            for b in 0..5 {
                prop_assert_eq!(copy.has(b), held.contains_key(&b));
                let read = copy.read_block(b).ok();
                if let Some(read) = &read {
                    verified += read.len() as u64;
                    prop_assert_eq!(copy.digest(b), Some(Algorithm::Blake3.digest(read)));
                }
                prop_assert!(read == held.get(&b).map(|&v| bytes(&copy, b, v)));
            }
            prop_assert_eq!(copy.verified_bytes(), verified);
            let objects = m.files.iter().enumerate().flat_map(|(f, file)| (0..file.chunk_count).map(move |c| (f, file.chunk_range(c))));
            let done = objects.filter(|(f, r)| copy.blocks().overlapping(*f, r.clone()).all(|b| held.contains_key(&b))).count();
            prop_assert_eq!(copy.objects_done(), done as u64);
        }
    }
}
