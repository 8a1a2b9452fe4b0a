//! `Cluster::from_file` with real sockets on loopback: the keys that it refuses, and the systems
//! that need no code.

use std::net::TcpListener;

use flip::{Builder, Cluster, ErrorKind};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::secs;

fn server(systems: &[&str]) -> Value {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    json!({"ip": "127.0.0.1", "port": port, "systems": systems})
}

/// Returns the settings of the server a.
fn from_file(dir: &TempDir, config: &Value) -> Builder {
    let path = dir.path().join("cluster.json");
    std::fs::write(&path, config.to_string()).unwrap();
    Cluster::from_file(path).id("a").state_dir(dir.path())
}

#[tokio::test]
async fn what_only_the_daemon_does_is_refused_if_it_is_for_this_server_alone() {
    let admin = json!({"listen": "127.0.0.1:1"});
    let jobs = json!({"system": {"run": {"data": ["x"]}}});
    let pair = |of_a: &[&str]| json!({"a": server(of_a), "b": server(&["run"])});

    let refused = [
        (json!({"servers": {"a": server(&[])}, "admin": admin}), "`admin` has no effect"),
        (
            json!({"id": "a", "servers": pair(&[]), "cluster": jobs, "log_level": "debug"}),
            "`log_level` has no effect",
        ),
        (json!({"bind": "127.0.0.1", "join": ["127.0.0.1:1"], "admin": admin}), "`admin` has no effect"),
        (json!({"servers": pair(&["run"]), "cluster": jobs}), "cannot take part in system `run`"),
        (json!({"servers": {"b": server(&[])}}), "expected the id of one of the servers"),
        (
            json!({"servers": pair(&[]), "cluster": {"system": {"run": {"alive": "nativ"}}}}),
            "did you mean \"native\"",
        ),
        (
            json!({"servers": pair(&[]), "cluster": {"system": {"run": {"alive": "native", "down": "x"}}}}),
            "has both hooks",
        ),
    ];
    for (config, expected) in refused {
        let error = from_file(&tempfile::tempdir().unwrap(), &config).join().await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && error.to_string().contains(expected),
            "{config}: {error}"
        );
    }

    let (dir, shared) =
        (tempfile::tempdir().unwrap(), json!({"servers": pair(&[]), "cluster": jobs, "admin": admin}));
    let error = from_file(&dir, &shared).bind("127.0.0.1:1").join().await.unwrap_err();
    assert!(error.to_string().contains("lists the servers"), "{error}");
    from_file(&dir, &shared).join().await.unwrap().leave().await.unwrap();
}

#[cfg(feature = "lua")]
#[tokio::test]
async fn a_script_and_a_check_run_beside_the_handlers() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("scripts")).unwrap();
    let script = "return { alive = function(item) flip.write(item, 'up') end, down = function(item) flip.write(item, 'down') end }";
    std::fs::write(dir.path().join("scripts/note.lua"), script).unwrap();
    let note = || std::fs::read_to_string(dir.path().join("www")).unwrap_or_default();

    let upstream = TcpListener::bind("127.0.0.1:0").unwrap();
    let check = json!({"type": "tcp", "port": upstream.local_addr().unwrap().port(), "interval": 200});
    let config = json!({
        "servers": {"a": server(&["t", "dns"])},
        "cluster": {"system": {
            "t": {"alive": "native", "checks": [check], "data": ["north"]},
            "dns": {"alive": "note", "down": "note", "type": "replicate", "data": ["www"]},
        }},
    });

    let cluster = from_file(&dir, &config).join().await.unwrap();
    let tenants =
        cluster.spread("t", [], async |lease: flip::Lease<String>| lease.revoked().await).await.unwrap();
    let dns = cluster.system("dns").observe().await.unwrap();
    let owners =
        async { (tenants.wait_for_owner(&"north".into()).await, dns.wait_for_owner(&"www".into()).await) };
    let (of_tenant, of_script) = tokio::time::timeout(secs(60), owners).await.unwrap();
    assert_eq!([of_tenant.unwrap(), of_script.unwrap()], [cluster.me(), cluster.me()]);
    assert_eq!(note(), "up");

    let lease = tenants.lease(&"north".into()).unwrap();
    drop(upstream);
    tokio::time::timeout(secs(60), lease.revoked()).await.expect("the check fails");

    cluster.leave().await.unwrap();
    assert_eq!(note(), "down");
}
