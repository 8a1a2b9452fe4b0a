//! `flip import` of the real binary. Each folder in `import/` has the files of a cluster, the
//! config that flip makes of them and what it says. `FLIP_WRITE_IMPORTS=1` writes both anew.

mod differential;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::flip;
use crate::support::run::{Outcome, Run};

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/import")
}

fn run(folder: &Path, args: &[&str]) -> Outcome {
    Command::new(flip()).current_dir(folder).args(args).run()
}

fn import(folder: &Path, args: &[&str]) -> Outcome {
    run(folder, &[&["import"], args].concat())
}

/// Writes a file and imports it.
fn import_bytes(name: &str, bytes: &[u8]) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(name), bytes).unwrap();
    import(dir.path(), &[name])
}

#[test]
fn each_example_becomes_its_config() {
    let mut folders: Vec<_> =
        std::fs::read_dir(examples()).unwrap().map(|entry| entry.unwrap().path()).collect();
    folders.sort();
    for folder in folders {
        let files = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
        let files =
            files.filter(|file| file.is_file() && file.file_stem().is_some_and(|stem| stem != "expected"));
        let mut names: Vec<_> =
            files.map(|file| file.file_name().unwrap().to_str().unwrap().to_owned()).collect();
        names.sort();
        let Outcome { code, stdout: config, stderr: said, .. } =
            import(&folder, &names.iter().map(String::as_str).collect::<Vec<_>>());
        let said = format!("{said}exit code {}\n", code.unwrap());
        for (name, text) in [("expected.json", config), ("expected.txt", said)] {
            let file = folder.join(name);
            if std::env::var_os("FLIP_WRITE_IMPORTS").is_some() {
                std::fs::write(&file, &text).unwrap();
            }
            assert_eq!(text, std::fs::read_to_string(&file).unwrap_or_default(), "{}", file.display());
            assert!(!text.contains("hidden"), "{} repeats a password", file.display());
        }
    }
}

#[test]
fn line_ends_do_not_matter_and_another_encoding_is_refused() {
    let text = std::fs::read_to_string(examples().join("two-hosts/scripts/shop.inc")).unwrap()
        + "vrrp_instance a { # caf\u{e9}\n interface eth0\n virtual_ipaddress {\n 10.0.0.9\n }\n}\n";
    let import = |bytes: &[u8]| {
        let out = import_bytes("a.conf", bytes);
        (out.code, out.stdout, out.stderr)
    };
    let expected = import(text.as_bytes());
    assert!(expected.1.contains("10.0.0.9"), "{expected:?}");
    let latin_1: Vec<u8> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
    for (what, bytes) in [
        ("Windows", text.replace('\n', "\r\n").into_bytes()),
        ("a byte-order mark", format!("\u{feff}{text}").into_bytes()),
        ("tabs", text.replace(' ', "\t").into_bytes()),
    ] {
        assert_eq!(import(&bytes), expected, "{what}");
    }

    let line = text.lines().position(|line| !line.is_ascii()).unwrap() + 1;
    import_bytes("a.conf", &latin_1).exits(2).warns(&format!("line {line} is not UTF-8"));
}

#[test]
fn what_is_no_config_is_refused() {
    for (bytes, error) in [
        (&b""[..], "error: a.conf is empty"),
        (b"hello\n", "error: a.conf: not recognized as a config of keepalived"),
        (b"\0\x01", "error: cannot read a.conf: line 1 is not UTF-8 text"),
        (b"{ vips: [\n 1 2] }", "error: a.conf:2: Expected comma"),
        (b"VirtualInterfaces {\n eth0:10.0.0.9/24\n", "error: a.conf:1: this `{` is never closed"),
        (b"include a.conf\n", "error: a.conf:1: includes are nested more than"),
    ] {
        let out = import_bytes("a.conf", bytes).exits(2);
        assert!(out.stdout.is_empty() && out.stderr.starts_with(error), "{out:?}");
    }
    let mixed = import(&examples(), &["vippy/vippy.conf", "link/web1.env"]);
    mixed.exits(2).warns("vippy/vippy.conf is a vippy config, but link/web1.env is a LINK config");
}

#[test]
fn an_existing_file_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("cluster.json");
    let args = ["vippy.conf", "--out", out.to_str().unwrap()];
    let folder = examples().join("vippy");
    assert_eq!(import(&folder, &args).ok().stdout, "");
    let written = std::fs::read_to_string(&out).unwrap();
    assert_eq!(written, import(&folder, &["vippy.conf"]).stdout);
    std::fs::write(&out, "mine").unwrap();
    import(&folder, &args).exits(2).warns("already exists");
    assert_eq!(std::fs::read_to_string(&out).unwrap(), "mine");
}

#[test]
fn a_trial_is_one_more_line() {
    let folder = examples().join("two-hosts");
    let plain = import(&folder, &["web1.conf", "web2.conf"]).stdout;
    let trial = import(&folder, &["--trial", "web1.conf", "web2.conf"]).ok().stdout;
    let more: Vec<_> = trial.lines().filter(|line| !plain.lines().any(|known| known == *line)).collect();
    let more: Vec<_> = more.into_iter().map(str::trim).collect();
    let comment = "// keepalived continues to manage the addresses until you run `flip trial end`.";
    assert_eq!(more, [comment, "\"trial\": true,"]);
}

/// With keepalived, such a script gave the address away. Under flip it would succeed for ever.
#[test]
fn a_check_that_stops_keepalived_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("nginx.sh");
    std::fs::write(&script, "#!/bin/sh\npidof nginx && exit\nservice keepalived stop\ndate\n").unwrap();
    let path = script.display();
    let text = format!(
        "vrrp_script web {{\n script {path}\n}}\nvrrp_instance a {{\n interface eth0\n virtual_ipaddress {{\n \
         10.0.0.9\n }}\n track_script {{\n web\n }}\n}}\n"
    );
    std::fs::write(dir.path().join("keepalived.conf"), text).unwrap();
    let note = format!("note: {path}, line 3: `service keepalived stop` has no effect on flip; use `exit 1`");
    import(dir.path(), &["keepalived.conf"]).ok().warns(&note);
}

/// The differential test does not compare these.
#[test]
fn links_announcements_and_repeated_scripts_keep_their_meaning() {
    let instance = |n| {
        format!(
            "vrrp_instance i{n} {{\n interface eth0\n notify_master /bin/up\n virtual_ipaddress {{\n \
             10.0.0.{n} dev eth1\n }}\n}}\n"
        )
    };
    let rest = "global_defs {\n garp_master_delay 3\n}\nvrrp_sync_group g {\n group { i1 i2 }\n}\n";
    import_bytes("a.conf", (instance(1) + &instance(2) + rest).as_bytes())
        .prints("i1 has no address on eth0")
        .prints("/bin/up; /bin/up;;")
        .prints("garp_master_delay 3: not recognized");
}

/// The start of a file, and whether keepalived refuses it for a missing value.
const INVALID_LINES: [(&str, bool); 14] = [
    ("vrrp_instance a {\n priority", true),
    ("vrrp_instance a {\n priority high", false),
    ("vrrp_instance a {\n priority \"\"", false),
    ("vrrp_instance a {\n unicast_src_ip", true),
    ("vrrp_instance a {\n unicast_src_ip here", false),
    ("vrrp_instance a {\n mcast_src_ip", true),
    ("vrrp_instance a {\n state", true),
    ("vrrp_instance a {\n notify_master", true),
    ("vrrp_instance a {\n notify /bin/true\n notify", true),
    ("vrrp_script a {\n interval", true),
    ("vrrp_script a {\n script", false),
    ("vrrp_track_process a {\n process", true),
    ("vrrp_track_process a {\n process a\n weight 2\n weight", false),
    ("global_defs {\n vrrp_garp_master_delay", true),
];

#[test]
fn a_line_that_keepalived_refuses_is_not_called_ignored() {
    for (start, is_refused) in INVALID_LINES {
        let file = format!("{start}\n}}\nvrrp_instance b {{\n virtual_ipaddress {{\n 10.0.0.9\n }}\n}}\n");
        let said = import_bytes("a.conf", file.as_bytes()).ok().stderr;
        assert_eq!(said.contains("keepalived refuses this file"), is_refused, "{start}: {said}");
        assert_eq!(said.contains("ignored, as by keepalived"), !is_refused, "{start}: {said}");
    }
}

#[test]
#[ignore = "interop"]
fn keepalived_refuses_the_lines_of_which_the_import_says_so() {
    // It exits with another code for lines that it only warns about.
    const EXIT_CONFIG: i32 = 2;
    for (start, is_refused) in INVALID_LINES {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{start}\n}}\n")).unwrap();
        let out = Command::new("keepalived").args(["-t", "-f"]).arg(file.path()).run();
        assert_eq!(out.code == Some(EXIT_CONFIG), is_refused, "{start}: {out:?}");
    }
}

#[test]
fn a_placeholder_in_braces_is_a_lost_address() {
    import_bytes("a.conf", b"vrrp_instance a {\nvirtual_ipaddress {\n{{ vip }}\n}\n}")
        .exits(1)
        .warns("a.conf:3: `{ ... }` is not an address");
}

/// Work that grows with the square of the size would take about a hundred times as long.
#[test]
#[ignore = "system"]
fn the_time_of_an_import_grows_with_the_size_of_the_file() {
    let addresses = |size: usize| {
        let lines = format!("~SEQ(A, {size}) ~SEQ(B, 200) 10.0.${{A}}.${{B}} label l${{A}}x${{B}}");
        format!("vrrp_instance a {{\n interface eth0\n virtual_ipaddress {{\n{lines}\n}}\n}}\n")
    };
    let braces = |size: usize| format!("vrrp_instance a {{\n{}", "{\n".repeat(size * 200));
    let unknown = |size: usize| format!("vrrp_instance a {{\n~SEQ(A, {}) word${{A}}\n}}\n", size * 200);
    for file in [addresses, braces, unknown] {
        let time = |size| {
            let (text, start) = (file(size), std::time::Instant::now());
            assert_eq!(import_bytes("a.conf", text.as_bytes()).code, Some(0));
            start.elapsed()
        };
        // Other processes may disturb one measurement.
        assert!((0..3).any(|_| time(100) < time(10) * 30), "{}", file(1));
    }
}

#[test]
fn flip_check_accepts_the_config_once_the_addresses_are_filled_in() {
    let dir = tempfile::tempdir().unwrap();
    let config = import(&examples().join("link"), &["web1.env"]).stdout;
    let digits = "8f3c0b6d5e1a49c7a2d4f60b9e7c1835d6a0f2b84c9e3175608bdf2a4c7e9130";
    let config = config.replace("\"key_file\": \"/etc/flip/key\"", &format!("\"key\": \"{digits}\""));
    std::fs::write(dir.path().join("cluster.json"), &config).unwrap();
    let check = ["check", "--id", "web1", "--config", "cluster.json"];
    run(dir.path(), &check).exits(2).warns("FILL IN the address of web1").warns("servers.web1.ip");
    let config = config.replace("FILL IN the address of web1", "10.0.0.1");
    std::fs::write(dir.path().join("cluster.json"), config).unwrap();
    run(dir.path(), &check).ok();
}

/// A warning points to a line, and that is none of the file.
#[test]
fn warnings_of_a_translated_file_say_whose_lines_they_show() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("vippy.conf");
    let text = r#"{"secret": "us", "vips": [[{"interface": "lo", "ip": "127.9.9.9/32"}]], "nodes": ["127.9.1", "127.9.2"]}"#;
    std::fs::write(&file, text).unwrap();
    let check = Command::new(flip()).args(["check", "--id", "127.9.1", "-c"]).arg(&file).run();
    check.warns("vippy.conf, as converted by `flip import`:");
}
