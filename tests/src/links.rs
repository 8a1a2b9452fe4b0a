//! The links of Markdown pages, in the repository and in the package.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the pages in a folder and below it.
///
/// # Panics
/// When a folder cannot be read.
#[must_use]
pub fn pages_in(folder: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            pages.extend(pages_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }

    pages.sort();
    pages
}

/// Returns a line for each link to a file or heading that does not exist.
///
/// # Panics
/// When a page cannot be read.
#[must_use]
pub fn dead_links(pages: &[PathBuf]) -> Vec<String> {
    let (mut dead, mut anchors) = (Vec::new(), BTreeMap::new());
    for page in pages {
        for (line, target) in links(&fs::read_to_string(page).expect("a page")) {
            if let Some(why) = is_dead(page, &target, &mut anchors) {
                dead.push(format!("{}:{line}: {target}: {why}", page.display()));
            }
        }
    }
    dead
}

/// Returns the reason why a link of a page leads nowhere. None if it leads somewhere, or out of the
/// repository.
fn is_dead(
    page: &Path,
    target: &str,
    anchors: &mut BTreeMap<PathBuf, BTreeSet<String>>,
) -> Option<&'static str> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let mut to = if path.is_empty() { page.to_owned() } else { page.parent()?.join(path) };
    if !to.exists() {
        return Some("there is no such file");
    }
    if anchor.is_empty() {
        return None;
    }
    if to.is_dir() {
        to = to.join("README.md");
    }
    let Ok(to) = to.canonicalize() else { return Some("the folder has no README.md") };
    let of_page =
        anchors.entry(to.clone()).or_insert_with(|| anchors_of(&fs::read_to_string(&to).unwrap_or_default()));
    (!of_page.contains(anchor)).then_some("the page has no such heading")
}

/// Returns the lines of a page that are not code, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fence = false;
    text.lines().zip(1..).filter_map(move |(line, number)| {
        let is_fence = line.trim_start().starts_with("```");
        fence ^= is_fence;
        (!fence && !is_fence).then_some((number, line))
    })
}

/// Returns the targets of all links, with their lines.
#[must_use]
pub fn links(text: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    for (number, line) in prose(text) {
        // Text between backticks is no link.
        let plain: String = line.split('`').step_by(2).collect::<Vec<_>>().join("`");
        for rest in plain.split("](").skip(1) {
            let target = rest.split([')', ' ']).next().unwrap_or_default();
            links.push((number, target.to_owned()));
        }
    }
    links
}

/// Replaces each link by its text.
///
/// # Panics
/// When a link lacks a bracket.
#[must_use]
pub fn without_links(text: &str) -> String {
    let Some((before, rest)) = text.split_once("](") else { return text.to_owned() };
    let (before, label) = before.rsplit_once('[').expect("the start of the link");
    format!("{before}{label}{}", without_links(rest.split_once(')').expect("its end").1))
}

/// Returns the anchors that GitHub gives to the headings of a page.
#[must_use]
pub fn anchors_of(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose(text) {
        let heading = line.trim_start_matches('#');
        if !line.starts_with('#') || !heading.starts_with(' ') {
            continue;
        }
        let anchor = without_links(heading.trim());
        let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
        let anchor: String = anchor.to_lowercase().chars().filter(kept).collect();
        let anchor = anchor.replace(' ', "-");
        let again = (1..).map(|n| format!("{anchor}-{n}"));
        let free = [anchor.clone()].into_iter().chain(again).find(|one| !anchors.contains(one));
        anchors.extend(free);
    }
    anchors
}
