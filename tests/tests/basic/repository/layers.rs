//! Each module imports only modules of lower layers.

use std::fs;
use std::path::{Path, PathBuf};

use super::{ROOT, files_in};

/// The modules of one folder, the lowest layer first. Modules of one layer do not know each other.
struct Folder {
    package: &'static str,
    /// The path below `src`.
    path: &'static [&'static str],
    layers: &'static [&'static str],
}

const FOLDERS: [Folder; 11] = [
    Folder {
        package: "flip-cluster",
        path: &[],
        layers: &[
            "error health member profile",
            "lease message",
            "test",
            "agent",
            "owners",
            "system",
            "cluster router",
            "builder system_builder",
        ],
    },
    Folder {
        package: "flip-core",
        path: &[],
        layers: &[
            "base",
            "config",
            "placement",
            "catalog",
            "wire",
            "io",
            "interface",
            "rules",
            "report",
            "node",
            "embedded lifecycle",
            "sim",
        ],
    },
    Folder {
        package: "flip-core",
        path: &["base"],
        layers: &[
            "coverage fitness hash limits secret shell sorted_map text time",
            "id scale",
            "codec event member_stage quorum",
            "voter_set",
        ],
    },
    Folder {
        package: "flip-core",
        path: &["rules"],
        layers: &[
            "ballot facts federation host lan lease loss member_fact supervise swim timer view voters",
            "join",
        ],
    },
    Folder {
        package: "flip-core",
        path: &["report"],
        layers: &[
            "link_compat shell",
            "status",
            "item_problems why",
            "counters outages stop trial waits",
            "record",
            "hint",
            "health",
            "level",
            "summary",
        ],
    },
    Folder {
        package: "flip-core",
        path: &["node"],
        layers: &[
            "channel",
            "membership",
            "gossip",
            "leases",
            "items",
            "replica",
            "voters",
            "discovery explain",
            "parts",
        ],
    },
    Folder {
        package: "flip-core",
        path: &["node", "items"],
        // Each folder adds methods to `Items`. The head of the module says why.
        layers: &["Items", "base demand", "table", "assignment", "fitness", "hooks host", "moves", "steps"],
    },
    Folder {
        package: "flip-runtime",
        path: &[],
        layers: &[
            "log os text_file",
            "net program",
            "clock",
            "environment state",
            "driver join",
            "lifecycle",
        ],
    },
    Folder {
        package: "flip-systems",
        path: &[],
        layers: &["linux", "net", "process", "system watchdog", "check ip run", "lua", "flip"],
    },
    Folder {
        package: "flip-bin",
        path: &[],
        layers: &["shared", "cli", "import log paths", "client config guard", "daemon", "commands"],
    },
    Folder {
        package: "flip-bin",
        path: &["commands"],
        layers: &[
            "output table",
            "executor export hook release simulate status watchdog",
            "check demo inspect",
            "init pending run",
            "first_results operate top",
            "dc edit key",
            "drain freeze move_item trial",
        ],
    },
];
/// Modules that stand above all layers of their folder, or that only tests compile.
const UNLAYERED: [&str; 7] = ["lib", "main", "mod", "internal", "setup", "inspect", "testing"];

#[test]
fn modules_import_only_lower_layers() {
    let faults: Vec<_> = FOLDERS.iter().flat_map(Folder::faults).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn imports_are_found_in_all_forms() {
    let text = "use crate::a::{b, c::D};\nuse super::super::e;\n// crate::no\nlet x = super::f::g();";
    let found = imports(text, &["x", "y", "z"]);
    assert_eq!(found, [vec!["a", "b"], vec!["a", "c", "D"], vec!["x", "e"], vec!["x", "y", "f", "g"]]);
}

impl Folder {
    fn src(&self) -> PathBuf {
        Path::new(ROOT).join(self.package).join("src")
    }

    fn dir(&self) -> PathBuf {
        self.src().join(self.path.join("/"))
    }

    fn layer(&self, module: &str) -> Option<usize> {
        self.layers.iter().position(|layer| layer.split(' ').any(|name| name == module))
    }

    fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let mut found = 0;
        for file in files_in(&self.dir(), "rs") {
            let relative = file.strip_prefix(self.src()).expect("a file of the crate").with_extension("");
            let mut module: Vec<_> = relative.iter().filter_map(|name| name.to_str()).collect();
            let name = module[self.path.len()];
            if UNLAYERED.contains(&name) && self.layer(name).is_none() {
                continue;
            }
            module.retain(|name| *name != "mod");
            let place = format!("{}/src/{}.rs", self.package, relative.display());
            let Some(layer) = self.layer(name) else {
                faults.push(format!("{place} has no layer in {}", file!()));
                continue;
            };
            let text = fs::read_to_string(&file).expect("a source file");
            let product = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for import in imports(product, &module) {
                found += 1;
                let Some([used, ..]) = import.strip_prefix(self.path) else { continue };
                // The simulator replaces the cipher and reads tables.
                if [name, "sim"].contains(used) {
                    continue;
                }
                if self.layer(used).is_none_or(|lower| lower >= layer) {
                    faults.push(format!("{place} uses {used}, which is not below {name}"));
                }
            }
        }
        assert!(found > 0, "no imports were found in {}", self.dir().display());
        faults
    }
}

/// Returns the paths in the code of `module` that begin with `crate` or `super`, from the
/// crate's root.
fn imports<'a>(text: &'a str, module: &[&'a str]) -> Vec<Vec<&'a str>> {
    let is_path = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let mut paths = Vec::new();
    let mut starts: Vec<_> = text.match_indices("crate::").chain(text.match_indices("super::")).collect();
    starts.sort_unstable();
    for (start, _) in starts {
        let (before, rest) = text.split_at(start);
        let line = before.rsplit('\n').next().unwrap_or_default();
        if line.ends_with(is_path) || line.contains("//") {
            continue;
        }
        let (head, rest) = rest.split_at(rest.find(|c| !is_path(c)).unwrap_or(rest.len()));
        let list = rest.strip_prefix('{').and_then(|list| list.split('}').next()).unwrap_or_default();
        for tail in list.split(',').map(str::trim) {
            if tail.is_empty() && !list.is_empty() {
                continue;
            }
            let mut path = module.to_vec();
            for name in head.split("::").chain(tail.split(' ').next().unwrap_or_default().split("::")) {
                match name {
                    "crate" => path.clear(),
                    "super" => path.truncate(path.len().saturating_sub(1)),
                    "" => {}
                    name => path.push(name),
                }
            }
            paths.push(path);
        }
    }
    paths
}
