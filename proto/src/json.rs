//! The JSON form of the public API, which HTTPS clients and `atmctl` share.
//!
//! Fields are named as in `admin.proto` and are always present. Enum values are lower-case names
//! such as `drain-all`, and bytes are hexadecimal digits. `build.rs` attaches these helpers to the
//! generated types.

use std::marker::PhantomData;

use prost::Message;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Converts one message between JSON and protobuf. The error is an English phrase.
type Conversion = fn(&[u8]) -> Result<Vec<u8>, String>;

/// A method of the Admin service, and the conversions of its messages.
pub struct JsonMethod {
    /// The name in `admin.proto`, such as `GetStatus`.
    pub name: &'static str,
    /// Whether the response is a stream of messages.
    pub is_stream: bool,
    /// Whether the method is declared to have no side effects.
    pub is_read_only: bool,
    /// Converts the request from JSON to protobuf.
    pub parse_request: Conversion,
    /// Converts one response message from protobuf to JSON.
    pub print_response: Conversion,
}

pub(crate) fn parse<M: Message + DeserializeOwned>(json: &[u8]) -> Result<Vec<u8>, String> {
    // Require an object, because serde would also accept an array of field values.
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err("expected a JSON object".to_owned());
    }
    let message: M = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    Ok(message.encode_to_vec())
}

pub(crate) fn print<M: Message + Default + Serialize>(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let message = M::decode(bytes).map_err(|error| error.to_string())?;
    serde_json::to_vec(&message).map_err(|error| error.to_string())
}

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
