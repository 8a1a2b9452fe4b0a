//! Parses the arguments that scripts pass to the functions of `flip`. The parameter `function` is
//! the start of each error message, such as `exec` or `http: url`.

use std::time::Duration;

use mlua::{Table, Value};

use super::ApiResult;

type StringPairs = Vec<(String, Vec<u8>)>;

const MAX_STRING_PAIRS: usize = 256;
pub(super) const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns the bytes of a string or a number.
pub(super) fn bytes(function: &str, value: &Value) -> ApiResult<Vec<u8>> {
    match value {
        Value::String(text) => Ok(text.as_bytes().to_vec()),
        Value::Integer(number) => Ok(number.to_string().into_bytes()),
        Value::Number(number) => Ok(number.to_string().into_bytes()),
        other => Err(format!("{function}: expected a string, found {}", other.type_name())),
    }
}

pub(in crate::lua) fn text(function: &str, value: &Value) -> ApiResult<String> {
    String::from_utf8(bytes(function, value)?)
        .map_err(|_| format!("{function}: the string is not valid UTF-8"))
}

/// Parses a number of milliseconds.
pub(in crate::lua) fn millis(function: &str, value: &Value) -> ApiResult<Duration> {
    const MAX_MILLIS: f64 = MAX_DURATION.as_secs_f64() * 1000.0;
    let number = match value {
        #[expect(clippy::cast_precision_loss, reason = "a year of milliseconds is exact")]
        Value::Integer(number) => *number as f64,
        Value::Number(number) => *number,
        other => return Err(format!("{function}: expected milliseconds, found {}", other.type_name())),
    };

    if (0.0..=MAX_MILLIS).contains(&number) {
        Ok(Duration::from_secs_f64(number / 1000.0))
    } else {
        Err(format!("{function}: expected a duration in milliseconds (at most one year), found {number}"))
    }
}

/// Returns a field of a table of options.
pub(super) fn field(options: &Table, key: &str) -> ApiResult<Value> {
    options.get::<Value>(key).map_err(|error| error.to_string())
}

/// Returns the option `timeout`, if it is set. The deadline of the script's call applies in any
/// case.
pub(super) fn timeout(function: &str, options: Option<&Table>) -> ApiResult<Option<Duration>> {
    options.map_or(Ok(None), |options| optional_field(function, options, "timeout", millis))
}

/// Parses the option `key` of `function`, unless it is nil.
pub(super) fn optional_field<T>(
    function: &str,
    options: &Table,
    key: &str,
    parse: fn(&str, &Value) -> ApiResult<T>,
) -> ApiResult<Option<T>> {
    match field(options, key)? {
        Value::Nil => Ok(None),
        value => parse(&format!("{function}: {key}"), &value).map(Some),
    }
}

/// Returns the pairs of a table of strings, sorted by key.
pub(super) fn string_pairs(function: &str, value: &Value) -> ApiResult<StringPairs> {
    collect_pairs(function, value, |single| vec![Ok(single)])
}

/// Like [`string_pairs`], but a key with a list of values is repeated for each of them.
pub(super) fn repeated_string_pairs(function: &str, value: &Value) -> ApiResult<StringPairs> {
    collect_pairs(function, value, |given| match given {
        Value::Table(list) if list.raw_len() > 0 => {
            list.sequence_values().take(MAX_STRING_PAIRS + 1).collect()
        }
        single => vec![Ok(single)],
    })
}

fn collect_pairs(
    function: &str,
    value: &Value,
    values_of: fn(Value) -> Vec<mlua::Result<Value>>,
) -> ApiResult<StringPairs> {
    let table = match value {
        Value::Nil => return Ok(Vec::new()),
        Value::Table(table) => table,
        other => return Err(format!("{function}: expected a table, found {}", other.type_name())),
    };

    let mut pairs = Vec::new();
    for pair in table.pairs::<Value, Value>() {
        let (key, given) = pair.map_err(|error| error.to_string())?;
        for value in values_of(given) {
            let value = value.map_err(|error| error.to_string())?;
            pairs.push((text(function, &key)?, bytes(function, &value)?));
            if pairs.len() > MAX_STRING_PAIRS {
                return Err(format!("{function}: more than {MAX_STRING_PAIRS} entries"));
            }
        }
    }

    // The sort is stable, so the values of one key keep their order.
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(pairs)
}

pub(super) fn reject_unknown_keys(function: &str, options: &Table, known: &[&str]) -> ApiResult<()> {
    for pair in options.pairs::<Value, Value>() {
        let (key, _) = pair.map_err(|error| error.to_string())?;
        let key = text(function, &key)?;
        if !known.contains(&key.as_str()) {
            return Err(format!("{function}: unknown option {key:?}; available: {}", known.join(", ")));
        }
    }
    Ok(())
}
