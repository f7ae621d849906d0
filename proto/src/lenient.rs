//! A deserializer that accepts JSON as other languages write it: `null` for an unset field, and `1000.0` for an integer.
//!
//! It streams, so errors keep their positions, and memory use is proportional to the result. Only a `null` in a struct
//! field is skipped. A `null` in a list or a map reaches its type, which refuses it or gives it a meaning.

use crate::text::cut;
use serde::{
    Deserializer,
    de::{DeserializeSeed, Error, IgnoredAny, IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor},
};
use serde_json::value::RawValue;
use std::{borrow::Cow, fmt};

/// From this magnitude on, an `f64` cannot distinguish neighboring integers.
const MAX_EXACT_FLOAT: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;

/// Wraps a deserializer, and in turn each visitor, seed and accessor that passes through it.
pub struct Lenient<'de, T> {
    inner: T,
    scope: Scope<'de>,
}

#[derive(Clone, Copy)]
struct Scope<'de> {
    body: &'de [u8],
    /// The name of a field whose `null` is passed on instead of skipped.
    nullable: Option<&'de str>,
    is_struct: bool,
}

impl<'de, D> Lenient<'de, D> {
    /// Wraps `inner`, which must read from `body`. A `null` is kept only in the field named `nullable`.
    pub fn new(inner: D, body: &'de [u8], nullable: Option<&'de str>) -> Self {
        Scope {
            body,
            nullable,
            is_struct: false,
        }
        .wrap(inner)
    }
}

impl<'de> Scope<'de> {
    fn wrap<T>(self, inner: T) -> Lenient<'de, T> {
        Lenient { inner, scope: self }
    }

    /// Whether the value after `key`, which must be a slice of the body, is `null`. This has to look ahead, because a
    /// visitor that has seen a key requires its value.
    fn has_null(self, key: &str) -> bool {
        let end = key.as_ptr().addr() - self.body.as_ptr().addr() + key.len();
        let value = self.body[end..].trim_ascii_start().strip_prefix(b":");
        value.is_some_and(|value| value.trim_ascii_start().starts_with(b"null"))
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Lenient<'de, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, D::Error> {
        self.scope.is_struct = false;
        self.inner.deserialize_any(self.scope.wrap(visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.scope.is_struct = true;
        self.inner
            .deserialize_struct(name, fields, self.scope.wrap(visitor))
    }

    /// Reads the digits itself, because `serde_json` rounds long floats such as `700000000001.000000` inexactly.
    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let text = <&RawValue as serde::Deserialize>::deserialize(self.inner)?.get();
        match (text.parse(), text.parse()) {
            (Ok(integer), _) => visitor.visit_u64(integer),
            (_, Ok(float)) => self.scope.wrap(visitor).visit_f64(float),
            _ => Err(Error::invalid_type(Unexpected::Other(&cut(text)), &visitor)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_option(self.scope.wrap(visitor))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_ignored_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 u8 u16 u32 i64 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct
        map identifier
    }
}

macro_rules! forward_visits {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Lenient<'de, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    forward_visits! { visit_bool(v: bool) visit_i64(v: i64) visit_u64(v: u64) visit_str(v: &str) visit_none() visit_unit() }

    fn visit_f64<E: Error>(self, value: f64) -> Result<V::Value, E> {
        match value.fract() == 0.0 && value.abs() < MAX_EXACT_FLOAT {
            true => self.inner.visit_i64(value as i64),
            false => self.inner.visit_f64(value),
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(self.scope.wrap(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(self.scope.wrap(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(self.scope.wrap(fields))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Lenient<'de, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.scope.wrap(value))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Lenient<'de, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.scope.wrap(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Lenient<'de, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if !self.scope.is_struct {
            return self.inner.next_key_seed(seed);
        }
        while let Some(quoted) = self.inner.next_key::<&'de RawValue>()?.map(RawValue::get) {
            let key: Cow<'_, str> = match quoted.contains('\\') {
                true => serde_json::from_str(quoted)
                    .map_err(|_| A::Error::custom("invalid escape in a field name"))?,
                false => quoted.trim_matches('"').into(),
            };
            if !self.scope.has_null(quoted) || self.scope.nullable == Some(&key) {
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
            self.inner.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.scope.wrap(seed))
    }
}
