//! The functions `flip.log.*`, with limits on the number and the length of a call's lines.

use std::sync::atomic::Ordering::Relaxed;

use flip_core::internal::text::{printable, split_at_most};
use mlua::{Lua, MultiValue, Value};

use super::ApiContext;
use crate::lua::host::{ScriptLogLevel, ScriptLogLine};
use crate::lua::json;
use crate::lua::limits::{MAX_LOG_LINE_BYTES, MAX_LOG_LINES};
use crate::lua::meter::Meter;

/// Returns the level of a function such as `log.info`; `None` for any other name.
pub(super) fn level_of(function: &str) -> Option<ScriptLogLevel> {
    let name = function.strip_prefix("log.")?;
    let (_, level) = ScriptLogLevel::NAMES.into_iter().find(|(known, _)| *known == name)?;
    Some(level)
}

/// Writes all arguments in one line, with a space between them, as `print` does.
pub(super) fn write(lua: &Lua, context: &ApiContext, level: ScriptLogLevel, parts: &MultiValue) {
    let lines = context.logged_lines.fetch_add(1, Relaxed);
    if lines > MAX_LOG_LINES {
        return;
    }

    let words: Vec<_> = parts.iter().map(|part| describe_value(lua, part, &context.meter)).collect();
    let text = if lines == MAX_LOG_LINES {
        format!("the script logged {lines} lines in one call; suppressing further lines")
    } else {
        to_one_line(&words.join(" "))
    };

    let ApiContext { shared, file, system, item, .. } = context;
    shared.log.line(&ScriptLogLine { level, script: file, system, item, text: &text });
}

/// Replaces control characters by spaces, and cuts off what exceeds the length of a line.
fn to_one_line(text: &str) -> String {
    match split_at_most(text, MAX_LOG_LINE_BYTES) {
        (whole, "") => printable(whole),
        (kept, omitted) => format!("{} … ({} more bytes)", printable(kept), omitted.len()),
    }
}

/// Returns a value as text. Tables and `null` are shown as JSON, because their addresses tell
/// nothing.
fn describe_value(lua: &Lua, value: &Value, meter: &Meter) -> String {
    let is_json = match value {
        Value::String(text) => return text.to_string_lossy(),
        // A table with `__tostring` describes itself.
        Value::Table(table) => {
            table.metatable().is_none_or(|meta| !meta.contains_key("__tostring").unwrap_or(true))
        }
        other => other.is_null(),
    };

    if is_json && let Ok(json) = json::from_lua(lua, value, meter) {
        return json.to_string();
    }
    value.to_string().unwrap_or_else(|_| format!("a {}", value.type_name()))
}
