//! Formats the result of `flip plan`: which items would move if some servers failed, returned or
//! were drained, and how many items each server would then hold (its load).

use std::fmt::Write;

use flip_core::plan::Plan;

use crate::commands::table::{BOLD, RED, TableCell, YELLOW, colourize, header_row, plain_row, write_table};

/// Lists the moves, the items that no server would hold, and the loads.
pub fn render(plan: &Plan, colour: bool) -> String {
    let mut out = String::new();
    let list = |ids: &[String]| if ids.is_empty() { "-".to_owned() } else { ids.join(", ") };
    // Writing to a string does not fail.
    if plan.moves.is_empty() {
        let _ = writeln!(out, "nothing moves");
    } else {
        let mut rows = vec![header_row(&["SYSTEM", "ITEM", "FROM", "TO"])];
        for change in &plan.moves {
            let mut row = plain_row(&[&change.item.system, &change.item.item, &list(&change.from)]);
            row.push(TableCell::new(list(&change.to), change.to.is_empty().then_some(RED)));
            rows.push(row);
        }
        write_table(&mut out, &rows, colour);
    }

    if !plan.unheld.is_empty() {
        let names: Vec<_> = plan.unheld.iter().map(|item| format!("{}/{}", item.system, item.item)).collect();
        let word = colourize("no server would hold", Some(RED), colour);
        let _ = writeln!(out, "\n{word}: {}", names.join(", "));
    }
    out.push('\n');

    let mut rows = vec![header_row(&["SERVER", "ITEMS NOW", "AFTER"])];
    for load in &plan.loads {
        let mut row = plain_row(&[&load.server, &load.before.to_string()]);
        row.push(TableCell::new(load.after.to_string(), (load.before != load.after).then_some(BOLD)));
        rows.push(row);
    }
    write_table(&mut out, &rows, colour);

    for note in &plan.notes {
        let _ = writeln!(out, "\n{} {note}", colourize("note:", Some(YELLOW), colour));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_as_people_see_it() {
        let json = r#"{"what_if":[{"down":"b"}],"quorum":{"live_voters":2,"needed":2,"seen":true},
            "moves":[{"system":"ip","item":"192.0.2.8","from":["b"],"to":["a"]},
                     {"system":"nfs","item":"export","from":["b"],"to":[]}],
            "unheld":[{"system":"nfs","item":"export"}],
            "loads":[{"server":"a","before":1,"after":2},{"server":"b","before":2,"after":0}],
            "notes":["b is already down"]}"#;
        let plan: Plan = serde_json::from_str(json).unwrap();
        let expected = "\
SYSTEM  ITEM       FROM  TO
ip      192.0.2.8  b     a
nfs     export     b     -

no server would hold: nfs/export

SERVER  ITEMS NOW  AFTER
a       1          2
b       2          0

note: b is already down
";
        assert_eq!(render(&plan, false), expected);
        let nothing = Plan { moves: Vec::new(), unheld: Vec::new(), notes: Vec::new(), ..plan };
        assert!(render(&nothing, false).starts_with("nothing moves\n\nSERVER"));
    }
}
