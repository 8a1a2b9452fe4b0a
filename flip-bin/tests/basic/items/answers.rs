//! `flip hook run` with recorded answers: the built-in scripts, and a recording of one's own.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use crate::support::flip;
use crate::support::run::{Outcome, Run};

/// Returns the exit code, and all that is printed.
fn hook_run(dir: &Path, args: &str) -> Outcome {
    hook_run_with(dir, args, &[])
}

fn hook_run_with(dir: &Path, args: &str, variables: &[(&str, &str)]) -> Outcome {
    let mut command = Command::new(flip());
    command.env_clear().envs(variables.iter().copied()).current_dir(dir);
    command.args(["hook", "run", "--config", "cluster.json"]).args(args.split(' ')).run()
}

#[test]
fn the_built_in_scripts_handle_each_kind_of_answer() {
    // The hook, the file of answers, the exit code, and a part of the output.
    let cases = [
        ("aws alive 10.0.1.50", "takes", 0, "EC2 is moving the address"),
        ("aws alive 10.0.1.50", "has-it", 0, ": ok"),
        ("aws alive 10.0.1.50", "throttled", 0, "EC2 answered 503"),
        ("aws alive 10.0.1.50", "refused", 1, "this operation. (UnauthorizedOperation)"),
        ("aws observe 10.0.1.50", "accepted-but-failed", 1, "EC2 has it elsewhere"),
        ("aws preflight 10.0.1.50", "could-take", 0, ": ok"),
        ("aws preflight 10.0.1.50", "expired", 1, "400: Request has expired. (RequestExpired)"),
        ("aws preflight 10.0.1.50", "other-subnet", 1, "10.0.1.50 is not in 10.0.2.0/24"),
        ("aws preflight 10.0.1.50", "no-role", 1, "this instance has no IAM role"),
        ("aws preflight 203.0.113.7", "dry-run", 0, ": ok"),
        ("hetzner_cloud preflight 203.0.113.9", "read-only", 1, "403: the token is readonly"),
        ("hetzner_cloud preflight 203.0.113.9", "protected", 1, "423: the resource is protected"),
        ("hetzner_cloud alive 203.0.113.9", "not-unique", 1, "409: a field is not unique"),
        ("hetzner_cloud alive 203.0.113.9", "assigned", 0, ": ok"),
        ("hetzner_cloud alive 10.0.0.9", "alias", 0, ": ok"),
        ("hetzner_cloud alive 203.0.113.9", "takes", 0, "Hetzner is moving the address"),
        ("hetzner_cloud alive 203.0.113.9", "has-it", 0, ": ok"),
        ("hetzner_cloud alive 203.0.113.9", "throttled", 0, "Hetzner answered 429"),
        ("hetzner_cloud alive 203.0.113.9", "refused", 1, "401: unable to authenticate"),
        ("hetzner_cloud alive 203.0.113.9", "accepted-but-failed", 1, "could not move it: Action failed"),
        ("hetzner_failover alive 203.0.113.9", "takes", 0, "another switch of the address is under way"),
        ("hetzner_failover alive 203.0.113.9", "has-it", 0, ": ok"),
        ("hetzner_failover alive 203.0.113.9", "throttled", 1, "limit of 50 switches an hour"),
        ("hetzner_failover alive 203.0.113.9", "refused", 1, "Hetzner refuses user me"),
        ("hetzner_failover alive 203.0.113.9", "accepted-but-failed", 1, "500: FAILOVER_NOT_COMPLETE"),
        ("hetzner_failover alive 203.0.113.9", "subnet", 0, ": ok"),
        ("hetzner_failover alive 203.0.113.9", "unknown", 1, "has no failover address or subnet with"),
        ("hetzner_failover preflight 203.0.113.9", "could-take", 0, ": ok"),
        ("route53 alive www.example.com", "takes", 0, "Route 53 is updating its name servers"),
        ("route53 alive www.example.com", "may-not-wait", 0, "allow route53:GetChange"),
        ("route53 alive www.example.com", "expired", 1, "(ExpiredToken)"),
        ("route53 preflight www.example.com", "has-it", 0, ": ok"),
        ("route53 observe www.example.com", "has-it", 0, ": ok"),
        ("route53 alive www.example.com", "throttled", 0, "Rate exceeded"),
        ("route53 alive www.example.com", "refused", 1, "403: Not authorized"),
        ("route53 observe www.example.com", "accepted-but-failed", 1, "the record points elsewhere"),
        ("kubernetes items", "takes", 0, r#"["10.0.0.130","fd00::100"]"#),
        ("kubernetes items", "takes", 0, r#""servers":["b"]"#),
        ("kubernetes items", "takes", 0, r#""servers":["a","b"]"#),
        ("kubernetes items", "shared", 0, "10.0.0.130 is shared with tcp.default"),
        ("kubernetes items", "older-role", 0, r#""health_port":30001"#),
        ("kubernetes items", "too-large", 0, r#"["10.0.0.130"]"#),
        ("kubernetes items", "has-it", 0, r#"["10.0.0.130"]"#),
        ("kubernetes items", "throttled", 1, "Kubernetes answered 429"),
        ("kubernetes items", "refused", 1, "403: services is forbidden"),
    ];
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/answers");
    for (hook, file, code, part) in cases {
        let system = hook.split(' ').next().unwrap();
        let told = hook_run(&dir, &format!("{hook} --answers {system}/{file}.json")).exits(code).text();
        assert!(told.contains(part) && !told.contains("warning"), "{told}");
    }
    hook_run(&dir, "route53 alive www.example.com --answers route53/has-it.json")
        .exits(2)
        .says("expected GET https://route53");
    hook_run(&dir, "route53 down www.example.com --answers route53/takes.json")
        .exits(2)
        .says("the script did not send POST");
}

#[test]
fn a_temporary_error_of_hetzners_robot_leaves_no_lock_behind() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/answers");
    let args = "hetzner_failover alive 203.0.113.9 --answers hetzner_failover/unavailable.json";
    let told = hook_run(&dir, args).ok().text();

    // One wait for each error, and none for a lock.
    let waits: Vec<_> = told.lines().filter(|line| line.contains("calling it again")).collect();
    assert_eq!(waits.len(), 3, "{told}");
    // An account has 50 switches an hour, so they are repeated slowly.
    assert!(waits[1].contains("503: maintenance; calling it again in 10000 ms"), "{told}");
    assert!(waits[2].contains("502: Bad Gateway; calling it again in 20000 ms"), "{told}");
}

#[test]
fn aws_finds_its_keys_in_each_source_and_its_endpoint_in_another_partition() {
    let identity = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "aws/credentials"),
        ("AWS_ROLE_ARN", "flip"),
        ("AWS_REGION", "cn-north-1"),
    ];
    let sources: [(&str, &[(&str, &str)]); 3] = [
        ("profile", &[("AWS_PROFILE", "flip"), ("AWS_SHARED_CREDENTIALS_FILE", "aws/credentials")]),
        ("container", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://container.test/keys")]),
        ("web-identity", &identity),
    ];

    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/answers");
    for (file, variables) in sources {
        hook_run_with(&dir, &format!("aws alive 10.0.1.50 --answers aws/{file}.json"), variables).ok();
    }
}

#[test]
fn a_recording_has_no_secrets_and_plays_without_the_server() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        for body in [r#"{"jwt": "SECRET-1"}"#, "SECRET-2", r#"{"holder": "a"}"#] {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nSet-Cookie: SECRET-3\r\nSet-Cookie: SECRET-7\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let script = r#"return { settings = { "url", "password" }, down = print, alive = function(_, config)
        flip.http({ url = `{config.url}/login/{config.password}/{flip.read("hook")}?apikey=SECRET-4`
            .. `&pw={require("encode").url(config.password)}` })
        local answer = flip.http({ url = `{config.url}/token` })
        assert(#answer.all_headers["set-cookie"] == 2)
        local token = answer.body
        flip.sleep(if config.password == "other" then 3600000 else 0)
        return require("api").json("GET", `{config.url}/{flip.item}`, nil, { token = token }).holder == flip.node
    end }"#;
    let config = format!(
        r#"{{"id": "a", "scripts_dir": ".", "servers": {{"a": {{"ip": "127.0.0.1"}}}}, "cluster": {{"system": {{"dns": {{
        "alive": "dns", "down": "dns", "config": {{"url": "{url}", "password": "SECRET-5+="}},
        "data": [{{"name": "www", "pasword": 1}}]}}}}}}}}"#
    );
    for (name, text) in [("dns.lua", script), ("hook", "SECRET-6"), ("cluster.json", &config)] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    hook_run(dir.path(), "dns alive www --record run.json").ok();
    server.join().unwrap();
    let recorded = std::fs::read_to_string(dir.path().join("run.json")).unwrap();
    assert!(!recorded.contains("SECRET"), "{recorded}");
    std::fs::write(dir.path().join("cluster.json"), config.replace("SECRET-5", "other")).unwrap();
    hook_run(dir.path(), "dns alive www --answers run.json").ok();

    Command::new(flip())
        .current_dir(dir.path())
        .args(["check", "--config", "cluster.json"])
        .run()
        .warns("unknown key `pasword`");
}

#[test]
fn the_script_for_a_web_service_of_the_manual_passes_its_test() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/scripts-details.md")).unwrap();
    let mut blocks = page.split("\n~~~").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1);
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("scripts")).unwrap();
    for name in ["scripts/names.lua", "cluster.json", "takes.json"] {
        std::fs::write(dir.path().join(name), blocks.next().unwrap()).unwrap();
    }
    let args = blocks.next().unwrap().strip_prefix("flip hook run --config cluster.json ").unwrap();
    hook_run(dir.path(), args).ok().says("the name is moving");
}

#[test]
fn the_programs_of_a_hook_are_shown_without_its_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        local api = require("api")
        local function alive(_, config)
          local secrets = { api.secret(config, "token"), api.secret(config, "login"), api.secret(config, "pin", "PIN") }
          flip.exec("/bin/sh", { "-c", 'echo "$@" >&2', "sh", table.concat(secrets, ","), config.password, config.zone })
        end
        return { alive = alive, down = function() end }"#;
    let config = r#"{"id": "a", "scripts_dir": ".", "servers": {"a": {"ip": "127.0.0.1", "systems": ["dns"]}},
        "cluster": {"system": {"dns": {"alive": "dns", "down": "dns", "isolated": "keep", "data": ["www"],
        "config": {"token_file": "token", "login": "hidden-2", "password": "hidden-4", "zone": "example.org"}}}}}"#;
    for (name, text) in [("dns.lua", script), ("cluster.json", config), ("token", "hidden-1\n")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }

    let run = hook_run_with(dir.path(), "dns alive www", &[("PIN", "hidden-3")]).ok();
    let shown = "REDACTED,REDACTED,REDACTED REDACTED example.org";
    assert_eq!(run.stderr.matches(shown).count(), 2, "the arguments and the output: {}", run.stderr);
    assert!(!run.stderr.contains("hidden") && !run.stdout.contains("hidden"), "{}", run.stderr);
}
