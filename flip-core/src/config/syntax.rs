//! Turns the JSON parser's syntax errors into messages with help. They quote at most one character,
//! because the invalid text may contain the cluster's key.

use jsonc_parser::ParseStringErrorKind;
use jsonc_parser::errors::{ParseError, ParseErrorKind};

use super::problem::Problems;
use super::source::{SourceLocation, Span};

pub(super) fn report(error: &ParseError, problems: &mut Problems) {
    use ParseErrorKind as Kind;
    let range = error.range();
    let mut span = Span::new(range.start, range.end);
    let text = problems.text.text();
    let found = describe_first_char(text, &span);
    let expected = |what: &str| format!("found {found}, expected {what}");
    let (message, help) = match error.kind() {
        _ if looks_like_yaml(text) => {
            ("found YAML, expected JSON".into(), "convert the file to JSON; comments with // are allowed")
        }
        _ if found == "`#`" => ("found `#`, expected JSON".into(), "start a comment with //"),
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
            span.end = text[span.start..].find('\n').map_or(text.len(), |at| span.start + at);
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
            span.end = span.start + 1;
            ("unclosed `[`".into(), "add the missing `]`, or check whether the file is truncated")
        }
        Kind::UnterminatedObject => {
            span.end = span.start + 1;
            ("unclosed `{`".into(), "add the missing `}`, or check whether the file is truncated")
        }
        Kind::UnterminatedCommentBlock => {
            span.end = span.start + 2;
            ("unterminated comment".into(), "add the missing */")
        }
        Kind::NestingDepthExceeded => (
            "brackets are nested too deeply".into(),
            "a valid config never needs more than ten levels of nesting",
        ),
        // These two cannot occur, because the options allow comments and trailing commas.
        Kind::CommentsNotAllowed | Kind::TrailingCommasNotAllowed => {
            (format!("invalid JSON: unexpected {found}"), "remove this text")
        }
    };
    problems.error(&SourceLocation { span, path: String::new() }, message, help);
}

/// Returns whether the first line that is not a comment is `---` or `KEY: …`.
fn looks_like_yaml(text: &str) -> bool {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    first.is_some_and(|line| line == "---" || line.split_once(':').is_some_and(|(key, _)| is_key(key)))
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
