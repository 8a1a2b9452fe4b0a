//! Recognizes a script that cannot do anything as a hook, as a failed copy or a full disk leaves
//! it. Such a script returns nothing, like a body that has succeeded.
//!
//! A dry run alone cannot tell the two apart, because a body may act only for some items. But a
//! body ends with a statement that does something, and not with a definition. Luau's compiler gives
//! no syntax tree, so the questions here are put as texts that compile or do not.

use mlua::chunk::Compiler;

use crate::lua::lint;

/// Returns what is wrong with a script whose dry run has neither acted nor returned anything.
pub(super) fn problem(file: &str, text: &str) -> Option<String> {
    if let Some(name) = lint::unreturned_hook(text) {
        return Some(format!(
            "{file}: the function `{name}` is never called because the script does not return it; end the \
             script with `return {{ {name} = {name} }}`, or with `return M` if the function belongs to a table M"
        ));
    }

    let text = text.trim_end();
    let text = text.strip_suffix("return").filter(|rest| compiles(rest)).unwrap_or(text);
    // Only comments may follow a `return`.
    let found = if compiles(&format!("return nil\n{text}")) {
        "the script is empty"
    } else if ends_with_assignment(text) || ends_with_function(text) {
        "the script ends with a definition and returns nothing, as if it were cut off"
    } else {
        return None;
    };
    Some(format!("{file}: {found}; restore it, or end it with `return true` if it is meant to do nothing"))
}

fn ends_with_assignment(text: &str) -> bool {
    text.rmatch_indices('=').any(|(at, _)| {
        let (names, values) = text.split_at(at + 1);
        compiles(&format!("return {values}")) && compiles(&format!("{names}\nnil"))
    })
}

fn ends_with_function(text: &str) -> bool {
    text.rmatch_indices("function").any(|(at, _)| {
        let Some(name_len) = text[at..].find('(') else { return false };
        let (head, rest) = text.split_at(at + name_len);
        compiles(&format!("return function{rest}")) && compiles(&format!("{head}\n() end"))
    })
}

fn compiles(text: &str) -> bool {
    Compiler::new().set_optimization_level(0).compile(text).is_ok()
}

#[cfg(test)]
mod tests {
    use crate::lua::Script;

    fn problem(text: &str) -> Option<String> {
        Script::compile("x", "x.lua", text.as_bytes()).ok()?.problem()
    }

    #[test]
    fn no_beginning_of_a_script_passes_for_a_body() {
        let script = "-- Starts a job; x = 1.\nlocal dir = `/run/{flip.node}`\nlocal M = {}\n\n\
            local function run(program)\n  return flip.exec(program, { dir }) == 0\nend\n\
            M.limit = 5 -- seconds\nfunction M.stop() return run('rm') end\n\
            return { alive = function() return run('touch') end, down = M.stop }\n";
        let line_ends = script.trim_end().match_indices('\n').map(|(at, _)| at);
        for end in [0, script.find("return {").unwrap() + "return".len()].into_iter().chain(line_ends) {
            let is_refused = Script::compile("x", "x.lua", &script.as_bytes()[..end]).is_err();
            assert!(is_refused || problem(&script[..end]).is_some(), "{}", &script[..end]);
        }
        assert_eq!(problem(script), None);
    }

    #[test]
    fn a_body_may_do_nothing_in_its_dry_run() {
        for body in [
            "return true",
            "print('up') -- x = 1",
            "local item, config = ... if config.path then flip.exec(config.path) end",
            "local function main() if flip.item == 'x' then flip.exec('x') end end\nmain()",
            "for _, host in { n = 1 } do local x = host end",
            "local code = flip.exec('/bin/true')",
        ] {
            assert_eq!(problem(body), None, "{body}");
        }
    }
}
