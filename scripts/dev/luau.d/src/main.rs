//! Checks Luau files in strict mode: `flip-luau DEFINITIONS FILE…`.

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs};

use luau_analyze::Checker;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut paths = env::args().skip(1);
    let definitions = fs::read_to_string(paths.next().ok_or("expected the definition file")?)?;
    let mut checker = Checker::new()?;
    checker.add_definitions(&definitions)?;

    // A checker that accepts everything would go unnoticed otherwise.
    if checker.check("local api = require(\"api\")\napi.jsno()\nprint(flip.itme)")?.errors().len() < 2 {
        return Err("the checker does not notice two typos".into());
    }

    let mut findings = 0;
    for path in paths {
        let source = with_declared_type(Path::new(&path), fs::read_to_string(&path)?);
        for finding in checker.check(&source)?.diagnostics {
            println!("{path}:{}: {}", finding.line + 1, finding.message);
            findings += 1;
        }
    }

    println!("{findings} findings");
    Ok(ExitCode::from(u8::from(findings > 0)))
}

/// Makes a built-in module prove that it has the type which the definitions declare for it.
fn with_declared_type(path: &Path, source: String) -> String {
    let name = path.file_stem().unwrap_or_default().display();
    let is_module = path.parent().is_some_and(|dir| dir.ends_with("library"));

    match source.rsplit_once("\nreturn ") {
        Some((body, value)) if is_module => format!("{body}\nlocal _: index<Modules, \"{name}\"> = {value}"),
        _ => source,
    }
}
