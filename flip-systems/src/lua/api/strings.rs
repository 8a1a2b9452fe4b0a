//! Searches for plain text in linear time. `prelude.luau` uses these functions in place of
//! `string.find` and `string.split` for long strings. Lua's own functions take time proportional to
//! the product of both lengths, and cannot be stopped meanwhile.

use mlua::{Lua, LuaString, Table, Value};

use crate::lua::meter::Meter;

/// The number of bytes between two checks of the deadline.
const BYTES_PER_DEADLINE_CHECK: usize = 1 << 14;

/// `string.find(s, text, init, true)` without captures: returns the first and last position, or
/// nothing.
pub(super) fn find(
    (text, needle, init): (LuaString, LuaString, Option<f64>),
    meter: &Meter,
) -> mlua::Result<(Option<usize>, Option<usize>)> {
    let text = text.as_bytes();
    let needle = needle.as_bytes();

    // Positions in Lua begin at 1, and negative ones count from the end.
    #[expect(clippy::cast_possible_truncation, reason = "strings are shorter than 2^53")]
    let start = match init.unwrap_or(1.0) {
        init if init >= 1.0 => init as usize - 1,
        init if init < 0.0 => text.len().saturating_sub((-init) as usize),
        _ => 0,
    };
    let Some(rest) = text.get(start..) else { return Ok((None, None)) };

    match KmpSearch::new(&needle, meter).find(rest) {
        Some(at) => Ok((Some(start + at + 1), Some(start + at + needle.len()))),
        None => Ok((None, None)),
    }
}

/// `string.split(s, separator)`.
pub(super) fn split(
    lua: &Lua,
    (text, separator): (LuaString, LuaString),
    meter: &Meter,
) -> mlua::Result<Table> {
    let text = text.as_bytes();
    let separator = separator.as_bytes();
    let table = lua.create_table()?;
    let mut search = KmpSearch::new(&separator, meter);

    let mut rest: &[u8] = &text;
    while let Some(at) = search.find(rest) {
        table.raw_push(Value::String(lua.create_string(&rest[..at])?))?;
        rest = &rest[at + separator.len()..];
    }
    table.raw_push(Value::String(lua.create_string(rest)?))?;
    Ok(table)
}

/// The algorithm of Knuth, Morris and Pratt: "Fast pattern matching in strings" (1977).
///
/// After the deadline it finds nothing, and the script is stopped at its next step.
struct KmpSearch<'w> {
    meter: &'w Meter,
    needle: &'w [u8],
    /// For each prefix of the needle, the length of its longest *border*: a shorter prefix with
    /// which it also ends. After a mismatch, that many bytes still match.
    borders: Vec<u32>,
}

impl<'w> KmpSearch<'w> {
    fn new(needle: &'w [u8], meter: &'w Meter) -> Self {
        let mut borders = vec![0_u32; needle.len()];
        let mut border = 0_usize;
        for at in 1..needle.len() {
            if at % BYTES_PER_DEADLINE_CHECK == 0 && meter.expired() {
                break;
            }

            while border > 0 && needle[at] != needle[border] {
                border = borders[border - 1] as usize;
            }
            if needle[at] == needle[border] {
                border += 1;
            }
            // Strings of scripts are always shorter than 4 GiB.
            borders[at] = u32::try_from(border).unwrap_or(u32::MAX);
        }
        Self { meter, needle, borders }
    }

    fn find(&mut self, text: &[u8]) -> Option<usize> {
        if self.needle.is_empty() {
            return Some(0);
        }

        let mut matched = 0;
        for (at, byte) in text.iter().enumerate() {
            if at % BYTES_PER_DEADLINE_CHECK == BYTES_PER_DEADLINE_CHECK - 1 && self.meter.expired() {
                return None;
            }

            while matched > 0 && *byte != self.needle[matched] {
                matched = self.borders[matched - 1] as usize;
            }
            if *byte == self.needle[matched] {
                matched += 1;
            }
            if matched == self.needle.len() {
                return Some(at + 1 - matched);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions() {
        let meter = Meter::new(1);
        let table: [(&str, &str, Option<usize>); 8] = [
            ("abcabd", "abd", Some(3)),
            ("aaaaab", "aab", Some(3)),
            ("aaaa", "b", None),
            ("abc", "abcd", None),
            ("abc", "abc", Some(0)),
            ("ababababc", "ababc", Some(4)),
            ("", "a", None),
            ("abc", "", Some(0)),
        ];
        for (text, needle, expected) in table {
            let mut search = KmpSearch::new(needle.as_bytes(), &meter);
            assert_eq!(search.find(text.as_bytes()), expected, "{needle} in {text}");
        }
    }
}
