//! The functions that only transform a value: `flip.json.*`, `flip.hex` and the hashes. Those
//! under `flip.codec` are only for the modules `encode` and `ip_range`.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use mlua::{BString, Lua, LuaString, Table, Value};
use ring::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use super::arguments::bytes;
use super::{ApiResult, NativeLookup, NativeValue, synchronous, to_lua_result};
use crate::lua::json;
use crate::lua::limits::MAX_TEXT_BYTES;
use crate::lua::meter::Meter;

/// Reads what any encoder writes.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

pub(super) fn create_function(lua: &Lua, name: &str, meter: Arc<Meter>) -> NativeLookup {
    let function = match name {
        "json.null" => return Ok(Some(NativeValue::Constant(Value::NULL))),
        "json.array" => lua.create_function(|lua, table| to_lua_result(lua, as_array(lua, table)))?,
        "json.encode" => {
            lua.create_function(move |lua, value: Value| to_lua_result(lua, encode(lua, &value, &meter)))?
        }
        "json.decode" => lua.create_function(move |lua, text: Value| match decode(&text) {
            Ok(value) => to_lua_result(lua, Ok(json::to_lua(lua, &value, &meter)?)),
            Err(error) => to_lua_result::<()>(lua, Err(error)),
        })?,
        "hex" => lua.create_function(|lua, text: Value| to_lua_result(lua, hex(&text)))?,
        "sha1" => lua.create_function(|lua, text: Value| {
            to_lua_result(lua, digest("sha1", &SHA1_FOR_LEGACY_USE_ONLY, &text))
        })?,
        "sha256" => {
            lua.create_function(|lua, text: Value| to_lua_result(lua, digest("sha256", &SHA256, &text)))?
        }
        "hmac_sha256" => lua.create_function(|lua, (key, text): (Value, Value)| {
            to_lua_result(lua, hmac_sha256(lua, &key, &text))
        })?,
        "codec.base64" => lua.create_function(|lua, text: Value| {
            to_lua_result(lua, bytes("base64", &text).map(|text| BASE64.encode(&*text)))
        })?,
        "codec.from_base64" => lua.create_function(|lua, digits: BString| {
            to_lua_result(lua, Ok(BASE64.decode(&*digits).ok().map(BString::from)))
        })?,
        "codec.parse_ip" => {
            lua.create_function(|lua, text: BString| to_lua_result(lua, Ok(parse_ip(&text))))?
        }
        "codec.format_ip" => {
            lua.create_function(|lua, octets: BString| to_lua_result(lua, format_ip(&octets)))?
        }
        _ => return Ok(None),
    };
    synchronous(function)
}

/// Marks a table as a JSON array.
fn as_array(lua: &Lua, table: Value) -> ApiResult<Table> {
    let Value::Table(table) = table else {
        return Err(format!("json.array: expected a table, found a {}", table.type_name()));
    };

    let metatable = json::array(lua).map_err(|error| error.to_string())?;
    table.set_metatable(Some(metatable)).map_err(|error| format!("json.array: {error}"))?;
    Ok(table)
}

fn encode(lua: &Lua, value: &Value, meter: &Meter) -> ApiResult<String> {
    let value = json::from_lua(lua, value, meter).map_err(|error| format!("json.encode: {error}"))?;
    let text = value.to_string();
    if text.len() > MAX_TEXT_BYTES {
        return Err(format!("json.encode: the result exceeds {MAX_TEXT_BYTES} bytes"));
    }
    Ok(text)
}

fn decode(text: &Value) -> ApiResult<serde_json::Value> {
    let text = bytes("json.decode", text)?;
    let length = text.len();
    if length > MAX_TEXT_BYTES {
        return Err(format!(
            "json.decode: the input is {length} bytes long, expected at most {MAX_TEXT_BYTES}"
        ));
    }
    serde_json::from_slice(&text).map_err(|error| format!("json.decode: {error}"))
}

fn hex(text: &Value) -> ApiResult<String> {
    Ok(hex_digits(&bytes("hex", text)?))
}

/// Returns the digest as hexadecimal digits.
fn digest(function: &str, algorithm: &'static Algorithm, text: &Value) -> ApiResult<String> {
    let digest = ring::digest::digest(algorithm, &bytes(function, text)?);
    Ok(hex_digits(digest.as_ref()))
}

/// Returns the tag as raw bytes.
fn hmac_sha256(lua: &Lua, key: &Value, text: &Value) -> ApiResult<LuaString> {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &bytes("hmac_sha256", key)?);
    let tag = ring::hmac::sign(&key, &bytes("hmac_sha256", text)?);
    lua.create_string(tag.as_ref()).map_err(|error| error.to_string())
}

/// Returns the 4 or 16 bytes of an address.
fn parse_ip(text: &[u8]) -> Option<BString> {
    Some(match str::from_utf8(text).ok()?.parse().ok()? {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    })
}

fn format_ip(octets: &[u8]) -> ApiResult<String> {
    let address = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let address = address.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from));
    address.map(|address| address.to_string()).map_err(|_| "an address has 4 or 16 bytes".to_owned())
}

fn hex_digits(bytes: &[u8]) -> String {
    let mut digits = String::new();
    for byte in bytes {
        // Writing to a string does not fail.
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}
