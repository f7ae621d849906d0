//! Bounds the pages of lists in entries and in bytes.

use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::value::{RawValue, to_raw_value};

/// A page ends with the entry that takes it past this size.
const FULL_BYTES: usize = 16 << 20;

/// One page, which is encoded as `{NAME: [entries], "next_page_token": …}`. Each entry is encoded when it is added.
pub(super) struct Page {
    name: &'static str,
    limit: usize,
    entries: Vec<Box<RawValue>>,
    bytes: usize,
    pub next_page_token: Option<String>,
}

impl Page {
    pub(super) fn new(name: &'static str, limit: usize) -> Self {
        Self {
            name,
            limit,
            entries: Vec::new(),
            bytes: 0,
            next_page_token: None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= self.limit || self.bytes >= FULL_BYTES
    }
}

impl<T: Serialize> Extend<T> for Page {
    fn extend<I: IntoIterator<Item = T>>(&mut self, entries: I) {
        for entry in entries {
            let entry = to_raw_value(&entry).expect("plain data always encodes");
            self.bytes += entry.get().len();
            self.entries.push(entry);
        }
    }
}

impl Serialize for Page {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(2))?;
        map.serialize_entry(self.name, &self.entries)?;
        map.serialize_entry("next_page_token", &self.next_page_token)?;
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_full_at_its_limit_or_its_size() {
        for (limit, entry_bytes, expected) in
            [(3, 1, 3), (1000, FULL_BYTES / 4, 4), (1000, FULL_BYTES * 2, 1)]
        {
            let mut page = Page::new("models", limit);
            while !page.is_full() {
                page.extend(["x".repeat(entry_bytes)]);
            }
            assert_eq!(page.entries.len(), expected);
        }
    }
}
