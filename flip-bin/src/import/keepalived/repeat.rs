//! Parses the loops of keepalived's preprocessor, which repeat the rest of their line:
//!
//! ```text
//! ~SEQ(N, 1, 2, 5) BODY              N is 1, 3, 5 (start, step, end); ~SEQx counts in hexadecimal
//! ~LST({A, B}, {1, 2}, {3, 4}) BODY  A is 1 and B is 2, then A is 3 and B is 4
//! ```

/// The values of the variables in one iteration.
pub type LoopBindings = Vec<(String, String)>;

/// A longer sequence is taken for a mistake.
const MAX_ITERATIONS: i64 = 65_536;

/// Returns the iterations of a loop and its body. None if the line is not a loop.
pub fn parse_loop(text: &str) -> Option<(Vec<LoopBindings>, &str)> {
    let (word, rest) = text.strip_prefix('~')?.split_once('(')?;
    let (arguments, rest) = rest.split_once(')')?;
    let iterations = match word {
        "SEQ" => expand_sequence(arguments, |number| number.to_string())?,
        "SEQx" => expand_sequence(arguments, |number| format!("{number:x}"))?,
        "LST" => expand_list(arguments)?,
        _ => return None,
    };
    Some((iterations, rest.trim_start()))
}

fn expand_sequence(arguments: &str, format_number: fn(i64) -> String) -> Option<Vec<LoopBindings>> {
    let mut words = arguments.split(',').map(str::trim);
    let name = words.next()?;
    let numbers: Option<Vec<i64>> = words.map(parse_number).collect();
    // The step and the start may be left out.
    let (start, step, end) = match numbers?[..] {
        [end] => (end.signum(), end.signum(), end),
        [start, end] => (start, if end < start { -1 } else { 1 }, end),
        [start, step, end] => (start, step, end),
        _ => return None,
    };

    let count = end.checked_sub(start)?.checked_div(step)?;
    if count > MAX_ITERATIONS {
        return None;
    }

    let mut iterations = Vec::new();
    for iteration in 0..=count {
        let number = start + iteration * step;
        let value = format_number(number);
        iterations.push(vec![(name.to_owned(), value)]);
    }
    Some(iterations)
}

fn parse_number(word: &str) -> Option<i64> {
    match word.strip_prefix("0x") {
        Some(digits) => i64::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    }
}

fn expand_list(arguments: &str) -> Option<Vec<LoopBindings>> {
    let mut groups = Vec::new();
    let mut rest = arguments.trim();
    while !rest.is_empty() {
        let (group, after) = match rest.strip_prefix('{') {
            Some(group) => group.split_once('}')?,
            None => rest.split_at(rest.find(',').unwrap_or(rest.len())),
        };
        groups.push(group.split(',').map(|word| word.trim().to_owned()).collect::<Vec<_>>());
        rest = after.trim_start().trim_start_matches(',').trim_start();
    }

    let (names, rows) = groups.split_first()?;
    Some(rows.iter().map(|values| names.iter().cloned().zip(values.iter().cloned()).collect()).collect())
}

#[cfg(test)]
mod tests {
    use super::parse_loop;

    fn show(text: &str) -> Option<String> {
        let (iterations, rest) = parse_loop(text)?;
        let iterations: Vec<_> = iterations
            .iter()
            .map(|iteration| {
                iteration.iter().map(|(name, value)| format!("{name}{value}")).collect::<String>()
            })
            .collect();
        Some(format!("{} {rest}", iterations.join(" ")))
    }

    #[test]
    fn lines_are_repeated_with_numbers_and_lists() {
        for (text, expected) in [
            ("~SEQ(N, 0, 2) x", Some("N0 N1 N2 x")),
            ("~SEQ(N, 2) x", Some("N1 N2 x")),
            ("~SEQ(N, 3, 1) x", Some("N3 N2 N1 x")),
            ("~SEQx(N, 0x90, 0x10, 0xb5) x", Some("N90 Na0 Nb0 x")),
            ("~LST({A, B}, {1, 2}, {3, 4}) x", Some("A1B2 A3B4 x")),
            ("~LST(A, 1, 2) x", Some("A1 A2 x")),
            ("~SEQ(N, 1, 0, 5) x", None),
            ("~SEQ(N, 1, 99999999) x", None),
            ("~SEQ(N, -9223372036854775808, 9223372036854775807) x", None),
            ("~SEQ(N, 5, 1, 1) x", Some(" x")),
            ("~NO(N) x", None),
        ] {
            assert_eq!(show(text).as_deref(), expected, "{text}");
        }
    }
}
