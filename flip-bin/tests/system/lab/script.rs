//! The example of flip-lab/README.md, run as it stands.

use std::path::Path;
use std::process::Command;

use crate::support::flip;
use crate::support::run::Run;

#[test]
#[ignore = "system"]
fn the_example_of_the_page_runs_as_it_stands() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let page = std::fs::read_to_string(root.join("flip-lab/README.md")).unwrap();
    let (_, rest) = page.split_once("```sh\n").unwrap();
    let (script, _) = rest.split_once("```").unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).current_dir(root).env("LAB_FLIP", flip());
    let said = bash.run().ok().stdout;
    assert_eq!(said.lines().filter(|line| line.starts_with("right")).count(), 4, "{said}");
}
