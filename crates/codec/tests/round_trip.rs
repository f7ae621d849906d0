//! Files survive the codec whatever their types, lengths and block boundaries, and no input breaks a parser.

use mooncake_codec::{BaseIndex, DecodeError, Decoder, Element, Encoder, Location, Span, Tensors};
use proptest::prelude::*;

/// Tensor types, each as its safetensors name and its GGUF number.
const TYPES: [(&str, u32); 10] = [
    ("F32", 0),
    ("F16", 1),
    ("F8_E4M3", 12),
    ("I8", 24),
    ("I16", 25),
    ("I32", 26),
    ("I64", 27),
    ("F64", 28),
    ("BF16", 30),
    ("BOOL", 99),
];
const BF16: usize = 8;

/// A name, an index into [`TYPES`], and the bytes.
type Tensor = (String, usize, Vec<u8>);

fn file(path: &str, tensors: &[Tensor]) -> Vec<u8> {
    let (mut entries, mut infos, mut data) = (Vec::new(), Vec::new(), Vec::new());
    let string = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    for (name, kind, bytes) in tensors {
        let ((dtype, number), start) = (TYPES[*kind], data.len());
        data.extend(bytes);
        entries.push(format!(
            r#""{name}":{{"dtype":"{dtype}","shape":[],"data_offsets":[{start},{}]}}"#,
            data.len()
        ));
        infos.extend(
            [
                &string(name)[..],
                &[0; 4],
                &number.to_le_bytes(),
                &(start as u64).to_le_bytes(),
            ]
            .concat(),
        );
    }
    if path.ends_with(".gguf") {
        let counts = [tensors.len() as u64, 2].map(u64::to_le_bytes).concat();
        let tokens = [
            &string("tokens")[..],
            &[9, 0, 0, 0, 8, 0, 0, 0],
            &1u64.to_le_bytes(),
            &string("a"),
        ]
        .concat();
        let alignment = [&string("general.alignment")[..], &[4, 0, 0, 0, 64, 0, 0, 0]].concat();
        let mut header = [b"GGUF\x03\0\0\0", &counts[..], &tokens, &alignment, &infos].concat();
        header.resize(header.len().next_multiple_of(64), 0);
        return [header, data].concat();
    }
    entries.push(r#""__metadata__":{"format":"pt"}"#.into());
    [string(&format!("{{{}}}", entries.join(","))), data].concat()
}

fn parse(path: &str, bytes: &[u8]) -> std::io::Result<Tensors> {
    Tensors::read(path, bytes.len() as u64, &mut &bytes[..])
}

fn copy(from: &[u8], offset: u64, to: &mut [u8]) -> bool {
    let from = from.get(offset as usize..).and_then(|rest| rest.get(..to.len()));
    from.map(|from| to.copy_from_slice(from)).is_some()
}

/// Checks that the file round-trips, and returns its encoded size as a fraction of its original size.
fn round_trip(path: &str, bytes: &[u8], base: &[(&str, Vec<u8>)], block_bytes: usize) -> f64 {
    let files = base.iter().map(|(path, bytes)| parse(path, bytes).unwrap());
    let (tensors, index) = (parse(path, bytes).unwrap(), BaseIndex::new((0..).zip(files)));
    let mut base = |at: Location, to: &mut [u8]| copy(&base[at.file as usize].1, at.offset, to);
    let (mut encoder, mut decoder, mut total) = (Encoder::default(), Decoder::default(), 0);
    for (number, block) in bytes.chunks(block_bytes).enumerate() {
        let spans = tensors.spans((number * block_bytes) as u64, block.len(), Some(&index));
        let (mut encoded, mut decoded) = (Vec::new(), vec![0x55; block.len()]);
        let mut read = |at: usize, to: &mut [u8]| copy(block, at as u64, to);
        encoder
            .encode(&spans, &mut read, &mut base, 1 << 30, &mut encoded)
            .unwrap();
        decoder.decode(&encoded, &mut base, &mut decoded).unwrap();
        assert!(decoded == block, "block {number} differs");
        total += encoded.len();
    }
    total as f64 / bytes.len() as f64
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mix = |x: u64| (x ^ x >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..len as u64)
        .map(|at| (mix(mix(mix(at + (seed << 32)))) >> 56) as u8)
        .collect()
}

fn changed(mut bytes: Vec<u8>, every: usize) -> Vec<u8> {
    bytes
        .iter_mut()
        .step_by(every)
        .for_each(|byte| *byte = byte.wrapping_sub(1));
    bytes
}

proptest! {
    #[test]
    fn every_type_length_and_boundary_round_trips(
        path in prop_oneof![Just("m.safetensors"), Just("m.gguf")],
        shapes in prop::collection::vec(
            (0..TYPES.len(), 0usize..6000, any::<u8>(), prop_oneof![1usize..20, 200usize..9000], 0usize..7000),
            0..6,
        ),
        block_bytes in prop_oneof![1usize..40, 40usize..20_000],
    ) {
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for (at, (kind, len, mask, every, old_len)) in shapes.into_iter().enumerate() {
            let bytes = |len| Vec::from_iter(noise(at as u64, len).into_iter().map(|byte| byte & mask));
            old.insert(0, (format!("t{at}"), kind, bytes(old_len)));
            new.push((format!("t{at}"), kind, changed(bytes(len), every)));
        }
        round_trip(path, &file(path, &new), &[], block_bytes);
        round_trip(path, &file(path, &new), &[(path, file(path, &old))], block_bytes);
    }

    #[test]
    fn file_with_a_damaged_header_is_refused_or_still_round_trips(
        path in prop_oneof![Just("m.safetensors"), Just("m.gguf")],
        damage in prop::collection::vec((0usize..200, any::<u8>()), 1..3),
    ) {
        let intact = file(path, &[("a".into(), 0, noise(0, 400)), ("b".into(), BF16, noise(1, 301))]);
        let mut bytes = intact.clone();
        damage.into_iter().for_each(|(at, byte)| bytes[at] = byte);
        if parse(path, &bytes).is_ok() {
            round_trip(path, &bytes, &[(path, intact)], 333);
        }
    }
}

#[test]
fn deltas_match_tensors_by_name_across_files_and_directories() {
    let tensor = |name: &str, seed| (name.to_owned(), BF16, noise(seed, 700_000));
    for extension in ["safetensors", "gguf"] {
        let [first, second, other, new] =
            ["a/1", "a/2", "b/1", "a/all"].map(|name| format!("{name}.{extension}"));
        let base = [
            (&*other, file(&other, &[tensor("x", 8), tensor("y", 9)])),
            (&*first, file(&first, &[tensor("x", 1)])),
            (&*second, file(&second, &[tensor("y", 2)])),
        ];
        let stepped =
            [tensor("y", 2), tensor("x", 1)].map(|(name, kind, bytes)| (name, kind, changed(bytes, 200)));
        for block_bytes in [100_001, 4 << 20] {
            assert!(round_trip(&new, &file(&new, &stepped), &base, block_bytes) < 0.01);
        }
        assert!(round_trip(&new, &file(&new, &[tensor("x", 3)]), &base, 256 << 10) < 1.001);
    }
}

#[test]
fn a_header_that_would_take_much_memory_is_refused() {
    let header = |metadata: String| {
        let json = format!(r#"{{"__metadata__":{metadata}}}"#);
        parse(
            "m.safetensors",
            &[&(json.len() as u64).to_le_bytes(), json.as_bytes()].concat(),
        )
    };
    for (count, is_accepted) in [(100, true), (1 << 20, false)] {
        assert_eq!(
            header(format!(r#""{}""#, r#"\"["#.repeat(count))).is_ok(),
            is_accepted
        );
        assert_eq!(
            header("[".repeat(count) + &"]".repeat(count)).is_ok(),
            is_accepted
        );
    }
}

#[test]
fn a_block_of_very_many_tensors_round_trips() {
    let tensors = Vec::from_iter((0..20_000).map(|at| (format!("t{at}"), 0, noise(at, 7))));
    let bytes = file("m.gguf", &tensors);
    round_trip("m.gguf", &bytes, &[("m.gguf", bytes.clone())], 4 << 20);
}

#[test]
fn decoder_rejects_wrong_length_or_missing_base_and_never_panics_on_damage() {
    let old = noise(1, 4000);
    let (new, mut encoded) = (changed(old.clone(), 50), Vec::new());
    let spans = [None, Some(Location::new(0, 2000))].map(|base| Span::new(2000, Element::Bf16, base));
    let mut base = |at: Location, to: &mut [u8]| copy(&old, at.offset, to);
    let mut read = |at: usize, to: &mut [u8]| copy(&new, at as u64, to);
    assert_eq!(
        Encoder::default().encode(&spans, &mut read, &mut base, 2000, &mut Vec::new()),
        None
    );
    Encoder::default()
        .encode(&spans, &mut read, &mut base, 4000, &mut encoded)
        .unwrap();

    let (mut decoder, mut block) = (Decoder::default(), vec![0; 4001]);
    for len in [0, 3999, 4001] {
        assert_eq!(
            decoder.decode(&encoded, &mut base, &mut block[..len]),
            Err(DecodeError::Malformed)
        );
    }
    block.pop();
    assert_eq!(
        decoder.decode(&encoded, &mut |_, _| false, &mut block),
        Err(DecodeError::Base)
    );
    for at in 0..encoded.len() {
        assert!(decoder.decode(&encoded[..at], &mut base, &mut block).is_err());
        let mut damaged = encoded.clone();
        damaged[at] ^= 0xff;
        let _ = decoder.decode(&damaged, &mut base, &mut block);
    }
    decoder.decode(&encoded, &mut base, &mut block).unwrap();
    assert_eq!(block, new);
}

/// Nodes of later releases must decode these bytes.
#[test]
fn fixed_encodings_of_every_mode_still_decode() {
    let from_base = |mode: u8| [&[mode, 2, 4, 0, 0, 0, 7, 0, 0, 0][..], &9u64.to_le_bytes()].concat();
    let planes = [2, 0, 0, 0, 2, 1, 2, 0, 0, 0, 0, 0];
    let sparse = [1, 0, 0, 0, 1, 0, 0, 0, 1, 1, 0, 0, 0, 4, 1, 0, 0, 0, 0];
    for (encoded, expected) in [
        ([&[0, 2, 4, 0, 0, 0][..], &planes].concat(), [2, 0, 1, 0]),
        ([&[1, 2, 4, 0, 0, 0][..], &planes].concat(), [1, 0, 0, 0x80]),
        (from_base(2), [5, 5, 5, 5]),
        ([&from_base(3)[..], &planes].concat(), [6, 5, 4, 5]),
        ([&from_base(4)[..], &sparse].concat(), [5, 5, 7, 5]),
    ] {
        let mut base = |at, to: &mut [u8]| at == Location::new(7, 9) && copy(&[5; 4], 0, to);
        let mut block = [0; 4];
        Decoder::default()
            .decode(&encoded, &mut base, &mut block)
            .unwrap();
        assert_eq!(block, expected);
    }
}
