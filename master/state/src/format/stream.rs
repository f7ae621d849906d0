//! Postcard encoding over streams, so that an encoded snapshot is never held in memory in addition to the state.

use bumpalo::Bump;
use mooncake_proto::codec::CodecError;
use postcard::{Error, de_flavors, ser_flavors};
use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, BufRead, Read, Write};

/// Writes the same bytes as [`mooncake_proto::codec::encode`], in many small writes.
pub(super) fn write(version: u8, value: &impl Serialize, to: &mut dyn Write) -> io::Result<()> {
    let mut failure = None;
    let sink = Sink {
        to,
        failure: &mut failure,
    };
    postcard::serialize_with_flavor(&(version, value), sink)
        .map_err(|error| failure.unwrap_or_else(|| io::Error::other(error)))
}

/// Reads a value that must span the whole stream.
pub(super) fn read<T: DeserializeOwned>(from: &mut dyn BufRead) -> Result<T, CodecError> {
    let source = Source {
        from,
        latest: Vec::new(),
        borrowed: &Bump::new(),
    };
    let mut deserializer = postcard::Deserializer::from_flavor(source);
    let value = T::deserialize(&mut deserializer).map_err(|error| CodecError::Damaged(error.to_string()))?;
    match deserializer.finalize() {
        Ok(true) => Ok(value),
        _ => Err(CodecError::Damaged("bytes are left over".into())),
    }
}

/// A postcard output that, unlike postcard's own writer, keeps the cause of a failure, such as a full disk.
struct Sink<'a> {
    to: &'a mut dyn Write,
    failure: &'a mut Option<io::Error>,
}

impl ser_flavors::Flavor for Sink<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.to.write_all(bytes).map_err(|error| {
            *self.failure = Some(error);
            Error::SerializeBufferFull
        })
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// A postcard input that, unlike postcard's own reader, needs no buffer whose size is known in advance.
struct Source<'a> {
    from: &'a mut dyn BufRead,
    latest: Vec<u8>,
    /// An arena for types that deserialize from borrowed strings. Large values must use owned ones.
    borrowed: &'a Bump,
}

impl<'de> de_flavors::Flavor<'de> for Source<'de> {
    /// Whether the stream has ended.
    type Remainder = bool;
    type Source = ();

    fn pop(&mut self) -> postcard::Result<u8> {
        let byte = self.from.fill_buf().ok().and_then(|bytes| bytes.first().copied());
        byte.inspect(|_| self.from.consume(1))
            .ok_or(Error::DeserializeUnexpectedEnd)
    }

    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'de [u8]> {
        let borrowed = self.borrowed;
        Ok(borrowed.alloc_slice_copy(self.try_take_n_temp(count)?))
    }

    fn try_take_n_temp<'a>(&'a mut self, count: usize) -> postcard::Result<&'a [u8]>
    where
        'de: 'a,
    {
        self.latest.clear();
        // Grow the buffer only as bytes arrive, because a damaged length can be arbitrarily large.
        match self.from.take(count as u64).read_to_end(&mut self.latest) {
            Ok(read) if read == count => Ok(&self.latest),
            _ => Err(Error::DeserializeUnexpectedEnd),
        }
    }

    fn finalize(self) -> postcard::Result<bool> {
        Ok(self.from.fill_buf().is_ok_and(<[u8]>::is_empty))
    }
}
