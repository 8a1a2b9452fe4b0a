//! The docs: the tables of the config match the code, the examples load, and the links resolve.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use flip_core::config::reference::{ConfigSection, sections};
use flip_core::config::{self, ConfigOverrides, ConfigSource, Profile};

use super::ROOT;

const CONFIGURATION: &str = "docs/configuration.md";
/// If this variable is set, the test writes the generated parts into the docs.
const WRITE: &str = "FLIP_WRITE_DOCS";
/// The marks before and after a generated part. The name of the part follows the first mark.
const MADE: &str = "<!-- made from flip-core/src/config/reference: ";
const END: &str = "<!-- end -->";

#[test]
fn the_configuration_is_as_the_code_has_it() {
    let path = Path::new(ROOT).join(CONFIGURATION);
    let is = fs::read_to_string(&path).expect("a page");
    let (should, names) = made_anew(&is);
    let all: BTreeSet<_> = sections().iter().map(|place| place.name).chain(["profiles"]).collect();
    assert_eq!(names.iter().map(String::as_str).collect::<BTreeSet<_>>(), all, "parts of {CONFIGURATION}");
    assert_eq!(names.len(), all.len(), "{CONFIGURATION} has a part twice");
    if env::var_os(WRITE).is_some() {
        // The file is replaced in one step, because other tests may be reading it.
        let anew = path.with_extension("new");
        fs::write(&anew, should).expect("a page that can be written");
        fs::rename(&anew, &path).expect("a page that can be replaced");
        return;
    }
    let differs = is.lines().zip(should.lines()).position(|(is, should)| is != should);
    assert!(
        is == should,
        "{CONFIGURATION}:{} is not what the code says; write it anew with\n\
         {WRITE}=1 cargo test -p flip-tests --test integration docs::",
        differs.map_or(1, |line| line + 1)
    );
}

/// Returns a page with its generated parts made again, and the names of these parts.
fn made_anew(page: &str) -> (String, Vec<String>) {
    let (mut anew, mut names) = (String::new(), Vec::new());
    let mut parts = page.split(MADE);
    anew += parts.next().unwrap_or_default();
    for part in parts {
        let (name, _) = part.split_once(" -->").expect("a name");
        let (_, rest) = part.split_once(END).unwrap_or_else(|| panic!("no end of {name}"));
        write!(anew, "{MADE}{name} -->\n\n{}\n{END}{rest}", made(name)).expect("a string");
        names.push(name.to_owned());
    }
    (anew, names)
}

fn made(name: &str) -> String {
    if name == "profiles" {
        return profiles();
    }
    let place = sections().into_iter().find(|place| place.name == name);
    table(&place.unwrap_or_else(|| panic!("the reference has no {name}")))
}

/// Returns the table of the keys at a place. Each key has its example on a line of its own.
fn table(place: &ConfigSection) -> String {
    let mut table = String::new();
    if !place.text.is_empty() {
        table = format!("{}\n\n", place.text);
    }
    table += "| key | values | default | what it does |\n| --- | --- | --- | --- |\n";
    for key in &place.keys {
        let cells = [
            format!("`{}`", key.name),
            key.values.to_string(),
            key.default.to_string(),
            format!("{}<br>`{}`", key.text, key.example),
        ];
        writeln!(table, "| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | ")).expect("a string");
    }
    table
}

/// Returns the table of the timings of each profile, in milliseconds.
fn profiles() -> String {
    let mut table =
        "| `profile` | `ping_timeout` | `gossip_interval` | `gossip_interval`, more than 9 servers | \
                     `settle` | `mature` | `lease` | `digest_interval` |\n\
                     | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n"
            .to_owned();
    for (name, profile) in Profile::NAMES {
        let (few, many) = (profile.timing(9), profile.timing(10));
        let times = [
            few.ping_timeout,
            few.probe_interval,
            many.probe_interval,
            few.settle,
            few.mature,
            few.lease(),
            few.digest_interval,
        ];
        let times = times.map(|time| time.as_millis().to_string()).join(" | ");
        writeln!(table, "| `\"{name}\"` | {times} |").expect("a string");
    }
    table
}

#[test]
fn the_examples_of_the_configuration_load() {
    let page = fs::read_to_string(Path::new(ROOT).join(CONFIGURATION)).expect("a page");
    let blocks =
        page.split("\n```json").skip(1).filter_map(|rest| rest.split_once('\n')?.1.split_once("\n```"));
    let whole: Vec<_> = blocks.map(|(text, _)| text).filter(|text| text.starts_with('{')).collect();
    assert!(whole.len() > 1, "a config, and that of a server that joins");
    for text in whole {
        let source = ConfigSource { file: CONFIGURATION, text };
        let joins = config::is_join_config(text);
        let id = (!joins).then_some("web1");
        let overrides = ConfigOverrides { id, key_file: Some(&[b'0'; 64]), ..ConfigOverrides::default() };
        let warnings = if joins {
            config::load_join_config(&source, &overrides).map(|joining| joining.warnings)
        } else {
            config::load(&source, &overrides).map(|loaded| loaded.warnings)
        };
        let (Ok(problems) | Err(problems)) = warnings;
        assert!(problems.is_empty(), "{}", problems[0]);
    }
}

#[test]
fn every_link_leads_somewhere() {
    let root = Path::new(ROOT).canonicalize().expect("the repository");
    let mut pages = vec![root.join("README.md")];
    find(&root.join("docs"), &|name| name.ends_with(".md"), &mut pages);
    find(&root.join("examples"), &|name| name == "README.md", &mut pages);
    let (mut dead, mut anchors) = (String::new(), BTreeMap::new());
    for page in &pages {
        let text = fs::read_to_string(page).expect("a page");
        let shown = page.strip_prefix(&root).unwrap_or(page).display();
        for (line, target) in links(&text) {
            if let Some(why) = is_dead(page, &target, &mut anchors) {
                writeln!(dead, "{shown}:{line}: {target}: {why}").expect("a string");
            }
        }
    }
    assert!(dead.is_empty(), "links that lead nowhere:\n{dead}");
}

fn find(folder: &Path, wanted: &dyn Fn(&str) -> bool, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> =
        fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            find(&path, wanted, found);
        } else if path.file_name().and_then(|name| name.to_str()).is_some_and(wanted) {
            found.push(path);
        }
    }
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
fn links(text: &str) -> Vec<(usize, String)> {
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

/// Returns the anchors that GitHub gives to the headings of a page.
fn anchors_of(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose(text) {
        let heading = line.trim_start_matches('#');
        if !line.starts_with('#') || !heading.starts_with(' ') {
            continue;
        }
        let mut anchor = String::new();
        let mut rest = heading.trim();
        // Only the text of a link is part of the anchor.
        while let Some((before, after)) = rest.split_once("](") {
            anchor += before;
            rest = after.split_once(')').map_or("", |(_, after)| after);
        }
        anchor += rest;
        let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
        let anchor: String = anchor.to_lowercase().chars().filter(kept).collect();
        let anchor = anchor.replace(' ', "-");
        let again = (1..).map(|n| format!("{anchor}-{n}"));
        let free = [anchor.clone()].into_iter().chain(again).find(|one| !anchors.contains(one));
        anchors.extend(free);
    }
    anchors
}

#[test]
fn anchors_are_those_of_github() {
    let page = "# A `key`: *two* words\n```sh\n# no heading\n```\n\
                ## [Linked](x.md) (again)\n## Same\n## Same\n#tag\n";
    let anchors = ["a-key-two-words", "linked-again", "same", "same-1"];
    assert_eq!(anchors_of(page), anchors.map(str::to_owned).into());
    let text = "see [a](b.md#c) and `[x](y)`\n```\n[d](e)\n```\n![f](g.png \"title\")\n";
    assert_eq!(links(text), [(1, "b.md#c".to_owned()), (5, "g.png".to_owned())]);
}
