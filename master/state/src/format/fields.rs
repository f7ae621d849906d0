//! Numbered fields: the encoding of records and log entries from cluster version 12 on.
//!
//! A value is a postcard map from field numbers, in ascending order, to postcard values. A field in the
//! `default` block is omitted while it has its default value, so adding one changes no existing encoding. Each value has
//! exactly one encoding: a decoder refuses unknown numbers, another order, and defaults that are written out.
//!
//! A field's number, type and default never change. Types that only derive `Serialize` are encoded by position, so they
//! cannot gain a field either. `as "module"` has the meaning of serde's `with`.

/// Declares a struct with numbered fields. Its `new` takes the fields that have no default.
macro_rules! record {
    ($(#[$meta:meta])* $vis:vis struct $name:ident {
        $($(#[$required_meta:meta])* $required_number:literal => $required:ident: $required_type:ty $(as $required_with:literal)?,)*
        $(default {
            $($(#[$field_meta:meta])* $number:literal => $field:ident: $type:ty $(as $with:literal)?,)*
        })?
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis struct $name {
            $($(#[$required_meta])* $vis $required: $required_type,)*
            $($($(#[$field_meta])* $vis $field: $type,)*)?
        }

        impl $name {
            /// Creates the record from its required fields. The other fields get their defaults.
            #[allow(dead_code, reason = "some records are only built in full")]
            $vis fn new($($required: $required_type),*) -> Self {
                Self { $($required,)* $($($field: Default::default(),)*)? }
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let Self { $($required,)* $($($field,)*)? } = self;
                write_fields!(serializer, $($required_number => $required: $required_type $(as $required_with)?,)*;
                    $($($number => $field: $type $(as $with)?,)*)?)
            }
        }

        deserialize_map!($name, |map| {
            read_fields!(map, $($required_number => $required: $required_type $(as $required_with)?,)*;
                $($($number => $field: $type $(as $with)?,)*)?);
            Ok($name { $($required,)* $($($field,)*)? })
        });
    };
}

/// Declares an enum whose variants have a number, which is stored as field 0, a label, and numbered fields.
macro_rules! variants {
    ($(#[$meta:meta])* $vis:vis enum $name:ident {
        $($(#[$variant_meta:meta])* $tag:literal => $variant:ident($label:literal) {
            $($(#[$required_meta:meta])* $required_number:literal => $required:ident: $required_type:ty,)*
            $(default { $($(#[$field_meta:meta])* $number:literal => $field:ident: $type:ty,)* })?
        })*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis enum $name {
            $($(#[$variant_meta])* $variant {
                $($(#[$required_meta])* $required: $required_type,)*
                $($($(#[$field_meta])* $field: $type,)*)?
            },)*
        }

        impl $name {
            /// The variant's name for logs.
            $vis const fn name(&self) -> &'static str {
                match self { $(Self::$variant { .. } => $label,)* }
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$variant { $($required,)* $($($field,)*)? } => {
                        let tag: &u32 = &$tag;
                        write_fields!(serializer, 0 => tag: u32, $($required_number => $required: $required_type,)*;
                            $($($number => $field: $type,)*)?)
                    })*
                }
            }
        }

        deserialize_map!($name, |map| match map.next_entry::<u32, u32>()? {
            $(Some((0, $tag)) => {
                read_fields!(map, $($required_number => $required: $required_type,)*; $($($number => $field: $type,)*)?);
                Ok($name::$variant { $($required,)* $($($field,)*)? })
            })*
            _ => Err(serde::de::Error::custom("unknown variant")),
        });
    };
}

/// Serializes the local variables with these names, which are references, as a map. The list after `;` has the fields
/// with a default.
macro_rules! write_fields {
    (@value $field:ident: $type:ty) => { $field };
    (@value $field:ident: $type:ty as $with:literal) => {{
        #[derive(serde::Serialize)]
        struct Field<'a>(#[serde(with = $with)] &'a $type);
        Field($field)
    }};
    ($serializer:ident, $($required_number:literal => $required:ident: $required_type:ty $(as $required_with:literal)?,)*;
        $($number:literal => $field:ident: $type:ty $(as $with:literal)?,)*
    ) => {{
        use serde::ser::SerializeMap as _;
        const NUMBERS: &[u32] = &[$($required_number,)* $($number,)*];
        const { assert!($crate::format::fields::is_ascending(NUMBERS), "field numbers must ascend") };
        let len = NUMBERS.len() $(- usize::from($crate::format::fields::is_default($field)))*;
        let mut map = $serializer.serialize_map(Some(len))?;
        $(map.serialize_entry::<u32, _>(&$required_number, &write_fields!(@value $required: $required_type $(as $required_with)?))?;)*
        $(if !$crate::format::fields::is_default($field) {
            map.serialize_entry::<u32, _>(&$number, &write_fields!(@value $field: $type $(as $with)?))?;
        })*
        map.end()
    }};
}

/// Reads the rest of a map into local variables with these names. The list after `;` has the fields with a default.
macro_rules! read_fields {
    (@value $map:ident, $type:ty) => { $map.next_value::<$type>()? };
    (@value $map:ident, $type:ty as $with:literal) => {{
        #[derive(serde::Deserialize)]
        struct Field(#[serde(with = $with)] $type);
        $map.next_value::<Field>()?.0
    }};
    ($map:ident, $($required_number:literal => $required:ident: $required_type:ty $(as $required_with:literal)?,)*;
        $($number:literal => $field:ident: $type:ty $(as $with:literal)?,)*
    ) => {
        $(if $map.next_key::<u32>()? != Some($required_number) {
            return Err(serde::de::Error::missing_field(stringify!($required)));
        }
        let $required = read_fields!(@value $map, $required_type $(as $required_with)?);)*
        let next = $map.next_key::<u32>()?;
        $(let ($field, next) = match next {
            Some($number) => match read_fields!(@value $map, $type $(as $with)?) {
                value if $crate::format::fields::is_default(&value) => {
                    return Err(serde::de::Error::custom("a default value is written out"));
                }
                value => (value, $map.next_key::<u32>()?),
            },
            _ => (Default::default(), next),
        };)*
        if next.is_some() {
            return Err(serde::de::Error::custom("a field is unknown or out of order"));
        }
    };
}

/// Implements `Deserialize` with a function that reads a map.
macro_rules! deserialize_map {
    ($name:ident, |$map:ident| $body:expr) => {
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl<'de> serde::de::Visitor<'de> for Visitor {
                    type Value = $name;
                    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                        f.write_str(stringify!($name))
                    }
                    fn visit_map<A: serde::de::MapAccess<'de>>(self, mut $map: A) -> Result<$name, A::Error> {
                        $body
                    }
                }
                deserializer.deserialize_map(Visitor)
            }
        }
    };
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) const fn is_ascending(numbers: &[u32]) -> bool {
    match numbers {
        [first, rest @ ..] if !rest.is_empty() => *first < rest[0] && is_ascending(rest),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use mooncake_proto::codec::{decode, encode};

    record! {
        struct Before {
            1 => id: u8,
            default {
                2 => size: u8,
            }
        }
    }

    record! {
        struct After {
            1 => id: u8,
            default {
                2 => size: u8,
                3 => step: Option<u8>,
            }
        }
    }

    #[test]
    fn new_field_changes_no_encoding_until_it_is_set() {
        let mut after = After::new(7);
        assert_eq!(encode(0, &after), encode(0, &Before::new(7)));
        assert_eq!(decode(0, &encode(0, &Before::new(7))).as_ref(), Ok(&after));
        after.step = Some(0);
        assert_eq!(decode(0, &encode(0, &after)).as_ref(), Ok(&after));
        assert!(decode::<Before>(0, &encode(0, &after)).is_err());
    }

    #[test]
    fn only_the_canonical_encoding_is_accepted() {
        assert!(decode::<After>(0, &[0, 3, 1, 7, 2, 9, 3, 1, 5]).is_ok());
        for (fault, bytes) in [
            ("out of order", &[0, 3, 1, 7, 3, 1, 5, 2, 9][..]),
            ("repeated", &[0, 3, 1, 7, 2, 9, 2, 9]),
            ("default written out", &[0, 2, 1, 7, 2, 0]),
            ("required field missing", &[0, 1, 2, 9]),
            ("unknown field", &[0, 2, 1, 7, 4, 1]),
        ] {
            assert!(decode::<After>(0, bytes).is_err(), "{fault}");
        }
    }
}
