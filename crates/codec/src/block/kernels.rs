//! The loops over elements. They have no branches or bounds checks, so the compiler vectorises them.
//!
//! `planes` holds the lowest byte of every element, then the next byte of every element, and so on.

/// The kernels for one element width.
pub(super) struct Kernels {
    /// Splits elements into byte planes. The arguments are `(elements, is rotated, planes)`.
    pub split: fn(&[u8], bool, &mut [u8]),
    /// Joins byte planes into elements. The arguments are `(planes, is rotated, elements)`.
    pub join: fn(&[u8], bool, &mut [u8]),
    /// Writes the planes of the elements' differences from the base. The arguments are `(elements, base, planes)`.
    pub subtract: fn(&[u8], &[u8], &mut [u8]),
    /// Adds planes of differences to the base, in place. The arguments are `(planes, base)`.
    pub add: fn(&[u8], &mut [u8]),
    /// Collects the sparse differences from the base. The arguments are `(elements, base, gaps, differences, limit)`.
    /// Returns false if there would be more than `limit` entries.
    pub gather: Gather,
    /// Applies sparse differences to the base, in place. The arguments are `(gaps, differences, base)`. Returns false
    /// if a gap leads beyond the base.
    pub scatter: fn(&[u8], &[u8], &mut [u8]) -> bool,
}

type Gather = fn(&[u8], &[u8], &mut Vec<u8>, &mut Vec<u8>, usize) -> bool;

macro_rules! kernels {
    ($word:ty, $signed:ty) => {{
        const W: usize = size_of::<$word>();

        fn words(bytes: &[u8]) -> impl ExactSizeIterator<Item = $word> {
            bytes
                .as_chunks::<W>()
                .0
                .iter()
                .map(|word| <$word>::from_le_bytes(*word))
        }

        /// The zigzag-coded difference. A small change of either sign gives a small number, so the upper planes are
        /// mostly zero.
        fn difference(new: $word, old: $word) -> $word {
            let signed = new.wrapping_sub(old) as $signed;
            ((signed << 1) ^ (signed >> (<$word>::BITS - 1))) as $word
        }

        fn apply(old: $word, difference: $word) -> $word {
            old.wrapping_add((difference >> 1) ^ (difference & 1).wrapping_neg())
        }

        #[inline(always)]
        fn write(planes: &mut [u8], words: impl Iterator<Item = $word>) {
            let count = planes.len() / W;
            let mut planes = planes.chunks_exact_mut(count);
            let mut planes: [&mut [u8]; W] =
                std::array::from_fn(|_| &mut planes.next().expect("W planes")[..count]);
            for (index, word) in (0..count).zip(words) {
                for (at, plane) in planes.iter_mut().enumerate() {
                    plane[index] = (word >> (8 * at)) as u8;
                }
            }
        }

        #[inline(always)]
        fn read(planes: &[u8], out: &mut [u8], combine: impl Fn($word, $word) -> $word) {
            let out = out.as_chunks_mut::<W>().0;
            let count = out.len();
            let planes: [&[u8]; W] = std::array::from_fn(|at| &planes[at * count..][..count]);
            for index in 0..count {
                let word = (0..W).fold(0, |word, at| word | <$word>::from(planes[at][index]) << (8 * at));
                out[index] = combine(<$word>::from_le_bytes(out[index]), word).to_le_bytes();
            }
        }

        Kernels {
            split: |bytes, is_rotated, planes| match is_rotated {
                true => write(planes, words(bytes).map(|word| word.rotate_left(1))),
                false => write(planes, words(bytes)),
            },
            join: |planes, is_rotated, out| match is_rotated {
                true => read(planes, out, |_, word| word.rotate_right(1)),
                false => read(planes, out, |_, word| word),
            },
            subtract: |new, old, planes| {
                write(
                    planes,
                    words(new).zip(words(old)).map(|(new, old)| difference(new, old)),
                );
            },
            add: |planes, base| read(planes, base, apply),
            gather: |new, old, gaps, differences, limit| {
                let mut next = 0;
                for (at, (new, old)) in new.chunks(64 * W).zip(old.chunks(64 * W)).enumerate() {
                    let mut changed = changes(words(new).zip(words(old)).map(|(new, old)| new != old));
                    while changed != 0 {
                        let bit = changed.trailing_zeros() as usize;
                        changed &= changed - 1;
                        while at * 64 + bit - next > usize::from(u8::MAX) {
                            gaps.push(u8::MAX);
                            differences.extend_from_slice(&[0; W]);
                            next += usize::from(u8::MAX) + 1;
                        }
                        let word = |bytes: &[u8]| <$word>::from_le_bytes(bytes.as_chunks::<W>().0[bit]);
                        gaps.push((at * 64 + bit - next) as u8);
                        differences.extend_from_slice(&difference(word(new), word(old)).to_le_bytes());
                        next = at * 64 + bit + 1;
                    }
                    if gaps.len() > limit {
                        return false;
                    }
                }
                true
            },
            scatter: |gaps, differences, base| {
                let (base, mut next) = (base.as_chunks_mut::<W>().0, 0);
                gaps.iter().zip(words(differences)).all(|(gap, difference)| {
                    next += usize::from(*gap) + 1;
                    let word = base.get_mut(next - 1);
                    word.map(|word| *word = apply(<$word>::from_le_bytes(*word), difference).to_le_bytes())
                        .is_some()
                })
            },
        }
    }};
}

/// Packs up to 64 flags into a bit mask.
#[inline(always)]
fn changes(flags: impl Iterator<Item = bool>) -> u64 {
    let mut bytes = [0; 64];
    bytes
        .iter_mut()
        .zip(flags)
        .for_each(|(byte, flag)| *byte = u8::from(flag));
    // The product collects the lowest bit of each byte in the highest byte.
    let pack = |group: &[u8; 8]| u64::from_le_bytes(*group).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    let groups = bytes.as_chunks::<8>().0.iter().enumerate();
    groups.fold(0, |mask, (at, group)| mask | pack(group) << (8 * at))
}

pub(super) fn for_width(width: usize) -> Option<Kernels> {
    Some(match width {
        1 => kernels!(u8, i8),
        2 => kernels!(u16, i16),
        4 => kernels!(u32, i32),
        8 => kernels!(u64, i64),
        _ => return None,
    })
}
