//! Converts between Lua values and JSON, for a script's settings, `flip.json` and stored values.
//!
//! The conversion to JSON has limits of its own. A table may contain the same table or string many
//! times, so a value that is small in the script's memory can expand to a huge document.
//!
//! Lua has only one kind of table. A table becomes an array if it has list entries or a marker
//! metatable, and else an object.

use mlua::{Lua, Table, Value};
use serde_json::{Map, Number};

use super::limits;
use super::meter::Meter;

type Json = serde_json::Value;

/// Registry key of the metatable that marks an empty table as an array.
const ARRAY_METATABLE_KEY: &str = "flip array";

/// Converts JSON to a Lua value. Fails when the script's time is over.
pub(super) fn to_lua(lua: &Lua, json: &Json, meter: &Meter) -> mlua::Result<Value> {
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or_default()),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(_) | Json::Object(_) if meter.expired() => {
            return Err(mlua::Error::runtime("the script timed out"));
        }
        Json::Array(values) => {
            let table = lua.create_table_with_capacity(values.len(), 0)?;
            for value in values {
                table.raw_push(to_lua(lua, value, meter)?)?;
            }
            // Without the marker, an empty array would be encoded again as `{}`.
            if values.is_empty() {
                table.set_metatable(Some(array(lua)?))?;
            }
            Value::Table(table)
        }
        Json::Object(map) => Value::Table(object(lua, map, meter)?),
    })
}

/// Converts an object to a table.
pub(super) fn object(lua: &Lua, map: &Map<String, Json>, meter: &Meter) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(0, map.len())?;
    for (key, value) in map {
        table.raw_set(key.as_str(), to_lua(lua, value, meter)?)?;
    }
    Ok(table)
}

/// Returns the metatable that marks arrays.
pub(super) fn array(lua: &Lua) -> mlua::Result<Table> {
    if let Value::Table(table) = lua.named_registry_value::<Value>(ARRAY_METATABLE_KEY)? {
        return Ok(table);
    }

    let table = lua.create_table()?;
    // With this field, scripts can neither get nor replace the shared metatable.
    table.raw_set("__metatable", "array")?;
    lua.set_named_registry_value(ARRAY_METATABLE_KEY, &table)?;
    Ok(table)
}

/// Converts a Lua value to JSON.
pub(super) fn from_lua(lua: &Lua, value: &Value, meter: &Meter) -> Result<Json, String> {
    let array = array(lua).map_err(|error| error.to_string())?;
    JsonReader { meter, array, values: 0, bytes: 0 }.read(value, 0)
}

struct JsonReader<'m> {
    meter: &'m Meter,
    /// The metatable that marks arrays.
    array: Table,
    /// The number of values read so far.
    values: usize,
    /// The total length of the strings read so far.
    bytes: usize,
}

impl JsonReader<'_> {
    fn read(&mut self, value: &Value, depth: usize) -> Result<Json, String> {
        self.values += 1;
        if self.values > limits::MAX_JSON_VALUES {
            return Err(format!("more than {} values", limits::MAX_JSON_VALUES));
        }
        if self.values.is_multiple_of(64) && self.meter.expired() {
            return Err("the script timed out".to_owned());
        }
        if depth > limits::MAX_JSON_DEPTH {
            let max = limits::MAX_JSON_DEPTH;
            return Err(format!("nested deeper than {max} levels, or a table contains itself"));
        }

        match value {
            Value::Nil => Ok(Json::Null),
            Value::LightUserData(pointer) if pointer.0.is_null() => Ok(Json::Null),
            Value::Boolean(value) => Ok(Json::Bool(*value)),
            Value::Integer(number) => Ok(Json::from(*number)),
            Value::Number(number) => self.number(*number),
            Value::String(text) => self.text(text).map(Json::String),
            Value::Table(table) => self.table(table, depth),
            other => Err(format!("cannot encode a {} as JSON", other.type_name())),
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "checked to be a whole number that fits")]
    fn number(&self, number: f64) -> Result<Json, String> {
        const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
        if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
            return Ok(Json::from(number as i64));
        }
        Number::from_f64(number).map(Json::Number).ok_or_else(|| format!("cannot encode {number} as JSON"))
    }

    fn text(&mut self, text: &mlua::LuaString) -> Result<String, String> {
        let bytes = text.as_bytes();
        self.bytes += bytes.len();
        if self.bytes > limits::MAX_TEXT_BYTES {
            return Err(format!("the text exceeds {} bytes", limits::MAX_TEXT_BYTES));
        }

        let text = std::str::from_utf8(&bytes).map_err(|_| "the string is not valid UTF-8".to_owned())?;
        Ok(text.to_owned())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Json, String> {
        let len = table.raw_len();
        if len > limits::MAX_JSON_VALUES {
            return Err(format!("more than {} values", limits::MAX_JSON_VALUES));
        }

        let is_array = len > 0 || table.metatable().is_some_and(|metatable| metatable == self.array);
        if is_array { self.list(table, len, depth) } else { self.object(table, depth) }
    }

    fn list(&mut self, table: &Table, len: usize, depth: usize) -> Result<Json, String> {
        let mut values = Vec::with_capacity(len);
        for at in 1..=len {
            let value = table.raw_get::<Value>(at).map_err(|error| error.to_string())?;
            values.push(self.read(&value, depth + 1)?);
        }

        // A table with more keys than list entries has fields that an array would lose.
        let mut keys = 0;
        for pair in table.pairs::<Value, Value>() {
            pair.map_err(|error| error.to_string())?;
            keys += 1;
            if keys > len {
                return Err("cannot encode a table that mixes list entries and other keys".to_owned());
            }
        }
        Ok(Json::Array(values))
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<Json, String> {
        let mut map = Map::new();
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair.map_err(|error| error.to_string())?;
            let key = match &key {
                Value::String(text) => self.text(text)?,
                Value::Integer(number) => number.to_string(),
                Value::Number(number) => number.to_string(),
                other => return Err(format!("cannot encode a {} as a JSON key", other.type_name())),
            };

            let value = self.read(&value, depth + 1)?;
            // The Lua keys `1` and `"1"` become the same JSON key.
            if map.contains_key(&key) {
                return Err(format!("duplicate JSON key {key:?} in a table"));
            }
            map.insert(key, value);
        }
        Ok(Json::Object(map))
    }
}
