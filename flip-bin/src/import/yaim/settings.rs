//! Parses the YAML of a yaim.yml: one mapping, whose values are scalars or lists of scalars.

use anyhow::{anyhow, bail};
use saphyr_parser::{Event, Parser, ScalarStyle};

use crate::import::source::SourceFile;

/// The plain scalars that mean "no value" in YAML.
const NULL_SPELLINGS: [&str; 5] = ["", "~", "null", "Null", "NULL"];

/// Each key with its values, in the order of the file. A scalar is a list of one value.
pub(super) type YaimSettings = Vec<(String, Vec<String>)>;

/// Reads a mapping whose values are scalars or lists of scalars. Scalars stay as they are written,
/// so that a password such as `0123` is not taken for a number. Aliases are refused, not expanded.
pub(super) fn parse(file: &SourceFile) -> anyhow::Result<YaimSettings> {
    enum Expect {
        Mapping,
        Key,
        Value,
        ListEntry,
    }

    let path = file.path.display();
    let mut settings = YaimSettings::new();
    let mut expect = Expect::Mapping;
    for event in Parser::new_from_str(&file.text) {
        let (event, span) = event
            .map_err(|error| anyhow!("{path}:{}: invalid YAML: {}", error.marker().line(), error.info()))?;

        expect = match (event, expect) {
            (Event::StreamStart | Event::DocumentStart(_), expect) => expect,
            (Event::MappingEnd | Event::StreamEnd, _) => break,
            (Event::MappingStart(..), Expect::Mapping) | (Event::SequenceEnd, _) => Expect::Key,
            (Event::SequenceStart(..), Expect::Value) => Expect::ListEntry,
            (Event::Scalar(key, ..), Expect::Key) => {
                // yaim's sample file writes `retry_num` where yaim reads `retry-num`, so accept
                // both.
                settings.push((key.replace('_', "-"), Vec::new()));
                Expect::Value
            }
            (Event::Scalar(text, style, ..), expect @ (Expect::Value | Expect::ListEntry)) => {
                let is_null = style == ScalarStyle::Plain && NULL_SPELLINGS.contains(&&*text);
                if !is_null && let Some((_, values)) = settings.last_mut() {
                    values.push(text.into_owned());
                }
                if matches!(expect, Expect::Value) { Expect::Key } else { expect }
            }
            (Event::Alias(_), _) => bail!("{path}:{}: found an alias, expected its value", span.start.line()),
            _ => bail!("{path}:{}: expected `key: value`, with a text or a list of texts", span.start.line()),
        };
    }
    Ok(settings)
}

/// Returns the value of a setting that has any of these names; `None` if it is missing or empty.
pub(super) fn get<'a>(settings: &'a YaimSettings, keys: &[&str]) -> Option<&'a str> {
    // As in yaim, the last of two equal keys counts.
    let found = settings.iter().rfind(|(key, _)| keys.contains(&key.as_str()));
    found.and_then(|(_, values)| values.first()).map(String::as_str).filter(|value| !value.is_empty())
}
