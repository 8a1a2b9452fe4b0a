//! Turns the JSON parser's syntax errors into messages with help. They quote at most one character,
//! because the invalid text may contain the cluster's key.

use jsonc_parser::ParseStringErrorKind;
use jsonc_parser::errors::{ParseError, ParseErrorKind as Kind};

use super::key_path::KeyPath;
use super::problem::Problems;
use super::source::{SourceLocation, Span};

/// Adds the error for a config file that is not valid JSON to `problems`.
pub(super) fn report(error: &ParseError, problems: &mut Problems) {
    let range = error.range();
    let mut span = Span::new(range.start, range.end);
    let text = problems.text.text();
    let found = describe_first_char(text, &span);

    // The parser's own error would not help the author of a file in another format.
    let (message, help) = if looks_like_yaml(text) {
        ("found YAML, expected JSON".into(), "convert the file to JSON; comments with // are allowed")
    } else if found == "`#`" {
        ("found `#`, expected JSON".into(), "start a comment with //")
    } else {
        span.end = mark_end(error.kind(), text, span);
        explain(error.kind(), &found)
    };
    problems.error(&SourceLocation::new(span, KeyPath::default()), message, help);
}

/// Returns where the mark under an error ends. For something that is never closed, it covers only
/// the opening, or the first line of a string.
fn mark_end(kind: &Kind, text: &str, span: Span) -> usize {
    match kind {
        Kind::String(ParseStringErrorKind::UnterminatedStringLiteral) => {
            text[span.start..].find('\n').map_or(text.len(), |at| span.start + at)
        }
        Kind::UnterminatedArray | Kind::UnterminatedObject => span.start + 1,
        Kind::UnterminatedCommentBlock => span.start + 2,
        _ => span.end,
    }
}

/// Returns the message and the help for an error. `found` describes its first character.
fn explain(kind: &Kind, found: &str) -> (String, &'static str) {
    let expected = |what: &str| format!("found {found}, expected {what}");

    match kind {
        Kind::ExpectedComma => {
            ("expected a comma after this value".into(), "add a comma, or remove the text after the value")
        }
        Kind::ExpectedColonAfterObjectKey => (expected("`:` after the key"), "use the form \"key\": value"),
        Kind::ExpectedObjectValue => ("unexpected end of file".into(), "the file may be truncated"),
        Kind::ExpectedStringObjectProperty => {
            (expected("a key in double quotes"), "enclose the key in double quotes")
        }
        Kind::ExpectedDigit
        | Kind::ExpectedDigitFollowingNegativeSign
        | Kind::ExpectedPlusMinusOrDigitInNumberLiteral
        | Kind::BareDecimalPointNumbersNotAllowed
        | Kind::HexadecimalNumbersNotAllowed
        | Kind::NonFiniteNumbersNotAllowed
        | Kind::UnaryPlusNumbersNotAllowed => (
            expected("a decimal number"),
            "use a decimal number such as 2200, or enclose the value in double quotes",
        ),
        Kind::MultipleRootJsonValues => (
            format!("unexpected {found} after the end of the config"),
            "remove the trailing text, or check for an extra closing bracket",
        ),
        Kind::SingleQuotedStringsNotAllowed => {
            (expected("a string in double quotes"), "use double quotes instead of single quotes")
        }
        Kind::String(ParseStringErrorKind::UnterminatedStringLiteral) => {
            ("unterminated string".into(), "add the missing \"")
        }
        Kind::String(_) => ("invalid escape sequence in string".into(), "write a backslash as \\\\"),
        Kind::UnexpectedCloseBrace
        | Kind::UnexpectedCloseBracket
        | Kind::UnexpectedColon
        | Kind::UnexpectedComma
        | Kind::UnexpectedToken
        | Kind::UnexpectedWord => (
            expected("a value"),
            "a value must be a string in double quotes, a number, `true`, `false`, an object or an array",
        ),
        Kind::UnexpectedTokenInObject if found == "`,`" => {
            (expected("a key in double quotes"), "remove this comma")
        }
        Kind::UnexpectedTokenInObject => {
            (expected("a key in double quotes or `}`"), "check for a misplaced bracket")
        }
        Kind::UnterminatedArray => {
            ("unclosed `[`".into(), "add the missing `]`, or check whether the file is truncated")
        }
        Kind::UnterminatedObject => {
            ("unclosed `{`".into(), "add the missing `}`, or check whether the file is truncated")
        }
        Kind::UnterminatedCommentBlock => ("unterminated comment".into(), "add the missing */"),
        Kind::NestingDepthExceeded => (
            "brackets are nested too deeply".into(),
            "a valid config never needs more than ten levels of nesting",
        ),
        // These two cannot occur, because the options allow comments and trailing commas.
        Kind::CommentsNotAllowed | Kind::TrailingCommasNotAllowed => {
            (format!("invalid JSON: unexpected {found}"), "remove this text")
        }
    }
}

/// Returns whether the first line that is not a comment is `---` or `KEY: …`.
fn looks_like_yaml(text: &str) -> bool {
    let Some(first) = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'))
    else {
        return false;
    };
    if first == "---" {
        return true;
    }

    let Some((key, _)) = first.split_once(':') else { return false };
    key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

/// Returns the first character of the invalid part, and no more, because the part may contain the
/// key.
fn describe_first_char(text: &str, span: &Span) -> String {
    match text.get(span.start..).and_then(|rest| rest.chars().next()) {
        None => "the end of the file".into(),
        Some(c) if c.is_control() => "a control character".into(),
        Some(c) => format!("`{c}`"),
    }
}
