//! The translation of values to scripts and back. It is compiled from its source file, because all
//! of `flip-systems` would have to be built with the fuzzer's flags otherwise.

use mlua::{Lua, Table, Value};
use serde_json::Value as Json;

#[path = "../../../flip-systems/src/lua/json.rs"]
mod json;
#[allow(dead_code, unused_imports, reason = "only the limits of values are used here")]
#[path = "../../../flip-systems/src/lua/limits.rs"]
mod limits;

/// A time limit that never expires.
mod meter {
    pub(super) struct Meter;

    impl Meter {
        pub(super) const fn expired(&self) -> bool {
            false
        }
    }
}

/// Checks that a value of a config comes back from a script unchanged, unless it is too deep.
pub fn there_and_back(lua: &Lua, value: &Json) {
    let given = json::to_lua(lua, value, &meter::Meter).expect("it has time");
    match json::from_lua(lua, &given, &meter::Meter) {
        Ok(again) => assert_eq!(in_floats(&again), in_floats(value)),
        Err(error) => assert!(error.starts_with("nested deeper than"), "{error}: {value}"),
    }
}

/// Turns all numbers into floats, like those of a script.
fn in_floats(value: &Json) -> Json {
    match value {
        Json::Number(number) => Json::from(number.as_f64()),
        Json::Array(values) => values.iter().map(in_floats).collect(),
        Json::Object(map) => map.iter().map(|(key, value)| (key.clone(), in_floats(value))).collect(),
        other => other.clone(),
    }
}

/// Checks that a value of a script is either refused, or keeps its meaning in every translation.
pub fn made_by_a_script(lua: &Lua, data: &[u8]) {
    let value = Maker { lua, data, tables: Vec::new() }.value();
    if let Ok(read) = json::from_lua(lua, &value, &meter::Meter) {
        let given = json::to_lua(lua, &read, &meter::Meter).expect("it has time");
        assert_eq!(json::from_lua(lua, &given, &meter::Meter), Ok(read));
    }
}

/// Makes a value from bytes, with everything that a script may do: keys of any type, tables that
/// contain themselves, strings that are no text.
struct Maker<'a> {
    lua: &'a Lua,
    data: &'a [u8],
    tables: Vec<Table>,
}

impl Maker<'_> {
    fn byte(&mut self) -> u8 {
        self.data.split_off_first().copied().unwrap_or_default()
    }

    fn value(&mut self) -> Value {
        match self.byte() % 10 {
            0 => Value::Nil,
            1 => Value::NULL,
            2 => Value::Boolean(self.byte() & 1 == 1),
            3 => Value::Number(f64::from(self.byte()) - 128.0),
            4 => Value::Number(f64::from_le_bytes(std::array::from_fn(|_| self.byte()))),
            5 => {
                let len = usize::from(self.byte()).min(self.data.len());
                let text = self.data.split_off(..len).expect("no more than there is");
                Value::String(self.lua.create_string(text).expect("there is memory"))
            }
            6 => {
                let table = self.table();
                for _ in 0..self.byte() % 16 {
                    let value = self.value();
                    table.raw_push(value).expect("there is memory");
                }
                Value::Table(table)
            }
            7 => {
                let table = self.table();
                for _ in 0..self.byte() % 16 {
                    let (key, value) = (self.value(), self.value());
                    // Some values cannot be keys.
                    let _ = table.raw_set(key, value);
                }
                Value::Table(table)
            }
            8 => {
                let number = usize::from(self.byte());
                self.tables.get(number).cloned().map_or(Value::Nil, Value::Table)
            }
            _ => Value::Function(self.lua.create_function(|_, ()| Ok(())).expect("there is memory")),
        }
    }

    fn table(&mut self) -> Table {
        let table = self.lua.create_table().expect("there is memory");
        self.tables.push(table.clone());
        table
    }
}
