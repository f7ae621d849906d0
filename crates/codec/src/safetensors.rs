//! The parser of safetensors headers: a little-endian length of eight bytes, and then a JSON object of that length.
//!
//! The header is parsed as a stream. Callers choose the types of the shapes and the metadata, and name
//! [`IgnoredAny`](serde::de::IgnoredAny) for a part that they do not need, which then takes no memory.

use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned, MapAccess, Visitor},
};
use std::{
    fmt,
    io::{self, Read},
    marker::PhantomData,
};

/// The maximum size of the JSON header. A caller that needs a lower limit applies it to its reader.
const MAX_JSON_BYTES: u64 = 128 << 20;

/// One tensor's entry. Every field may be absent: callers check those that they need.
#[derive(Debug, Deserialize)]
pub struct Entry<Shape> {
    /// The type of its numbers, such as `BF16`.
    pub dtype: Option<String>,
    /// Its dimensions.
    #[serde(default)]
    pub shape: Shape,
    /// The start and end of its bytes, relative to [`Header::data_start`].
    pub data_offsets: Option<(u64, u64)>,
}

/// What a header says besides its tensors.
#[derive(Debug)]
pub struct Header<Metadata> {
    /// The offset in the file at which the tensors' bytes start.
    pub data_start: u64,
    /// The value of `__metadata__`.
    pub metadata: Option<Metadata>,
}

/// Parses the header at the start of `reader`, in reads as small as one byte. Passes each tensor's name and entry to
/// `visit`, in the header's order, and stops if that returns an error message.
pub fn read<Shape: DeserializeOwned + Default, Metadata: DeserializeOwned>(
    mut reader: impl Read,
    visit: impl FnMut(String, Entry<Shape>) -> Result<(), &'static str>,
) -> io::Result<Header<Metadata>> {
    let mut length = [0; 8];
    reader.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    let mut json = serde_json::Deserializer::from_reader(reader.take(length.min(MAX_JSON_BYTES)));
    let metadata = json.deserialize_map(Entries(visit, PhantomData))?;
    json.end()?;
    Ok(Header {
        data_start: length.saturating_add(8),
        metadata,
    })
}

struct Entries<F, Shape, Metadata>(F, PhantomData<(Shape, Metadata)>);

impl<'de, F, Shape, Metadata> Visitor<'de> for Entries<F, Shape, Metadata>
where
    F: FnMut(String, Entry<Shape>) -> Result<(), &'static str>,
    Shape: DeserializeOwned + Default,
    Metadata: DeserializeOwned,
{
    type Value = Option<Metadata>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tensors by name")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut metadata = None;
        while let Some(name) = map.next_key::<String>()? {
            if name == "__metadata__" {
                metadata = Some(map.next_value()?);
            } else {
                (self.0)(name, map.next_value()?).map_err(de::Error::custom)?;
            }
        }
        Ok(metadata)
    }
}
