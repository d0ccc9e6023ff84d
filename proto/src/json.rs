//! The JSON form of the public API, which the console and `atmctl` share.
//!
//! Fields are named as in `admin.proto` and are always present. Enum values are lower-case names
//! such as `drain-all`, and bytes are hexadecimal digits. `build.rs` attaches these helpers to the
//! generated types.

use std::marker::PhantomData;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Reads and writes an `i32` field as the name of its value in the enum `E`.
pub(crate) struct ByName<E>(PhantomData<E>);

impl<E> ByName<E> {
    /// Serializes the enum value by name. A value that this release does not know is written as
    /// `unknown`.
    pub(crate) fn serialize<S: Serializer>(number: &i32, serializer: S) -> Result<S::Ok, S::Error>
    where
        E: TryFrom<i32> + Default + Serialize,
    {
        E::try_from(*number)
            .unwrap_or_default()
            .serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error>
    where
        E: Deserialize<'de> + Into<i32>,
    {
        E::deserialize(deserializer).map(Into::into)
    }
}

pub(crate) fn hex<S: Serializer>(
    bytes: &prost::bytes::Bytes,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{bytes:x}"))
}

/// Returns true for a field that is empty, zero or false.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
