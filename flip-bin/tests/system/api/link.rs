//! LINK's endpoints. No server takes part in the system of the addresses, so that this host gets
//! none of them.

use super::*;

/// The header by which LINK's own client is known.
const CLIENT: (&str, &str) = ("User-Agent", "Go-http-client/1.1");
/// An address of the loopback.
const IP: &str = "127.9.9.1/32";

fn one() -> One {
    let systems = json!({
        "items": {"alive": "memory_up", "down": "memory_down", "data": ["one"]},
        "ip": {"config": {"interface": "lo"}, "data": [IP]},
    });
    let admin = json!({"token_file": "token", "read_token_file": "read"});
    One::start_until(admin, json!({"cluster": {"system": systems}}), |status| status.has_quorum)
}

#[test]
#[ignore = "system"]
fn links_client_gets_an_envelope_and_all_others_what_they_are_used_to() {
    let one = one();
    let ip = one.ask("GET", "/ips", None).json()["ips"][0].clone();
    assert_eq!(ip["ip"], IP);
    let path = format!("/ips/{}", ip["id"].as_str().unwrap());
    // anybody:look-look-look-look-look
    let basic = ("Authorization", "Basic YW55Ym9keTpsb29rLWxvb2stbG9vay1sb29rLWxvb2s=");
    let bearer = format!("Bearer {READ}");
    let bearer = ("Authorization", bearer.as_str());
    for (headers, expected) in [
        (&[basic, CLIENT][..], json!({ "ip": ip })),
        (&[basic], ip.clone()),
        (&[basic, ("User-Agent", "curl/7.88.1")], ip.clone()),
        (&[bearer, CLIENT], ip.clone()),
    ] {
        let answer = one.tcp("GET", &path, headers);
        assert_eq!((answer.code, answer.json()), (200, expected), "{headers:?}");
    }
    assert_eq!(one.ask("GET", &path, None).json(), ip);

    let version = one.tcp("GET", "/version", &[basic, CLIENT]).json();
    assert_eq!(version, json!({ "version": env!("CARGO_PKG_VERSION") }));
}

#[test]
#[ignore = "system"]
fn an_ip_is_added_with_its_interval_changed_and_removed() {
    let one = one();
    let check = |port: u16| json!([{"type": "TCP", "host": "127.0.0.1", "port": port}]);
    let add = |interval: i64, checks: Value| {
        let body = json!({"ip": "127.9.9.2/32", "healthcheck_interval": interval, "checks": checks});
        one.ask("POST", "/ips", Some(&body.to_string()))
    };
    for (interval, checks) in [(-1, check(1)), (3601, check(1))] {
        let refused = add(interval, checks);
        assert_eq!(refused.code, 400, "{refused:?}");
        assert!(refused.json()["msg"].as_str().unwrap().contains("healthcheck_interval"), "{refused:?}");
    }
    // All versions of LINK take an interval without checks.
    let plain = add(7, json!([]));
    assert_eq!(plain.code, 201, "{plain:?}");
    assert_eq!(one.ask("DELETE", &format!("/ips/{}", plain.json()["id"].as_str().unwrap()), None).code, 204);
    let added = add(7, check(1));
    assert_eq!((added.code, &added.json()["healthcheck_interval"]), (201, &json!(7)), "{added:?}");
    let id = added.json()["id"].as_str().unwrap().to_owned();
    // No other check has this interval.
    let interval = || one.ask("GET", "/v1/catalog", None).body.contains("\"interval\":7000");
    assert!(interval(), "the checks run every 7 s");
    let path = format!("/ips/{id}");
    for (method, port) in [("PUT", 2), ("PATCH", 3)] {
        let body = json!({ "healthchecks": check(port) }).to_string();
        let changed = one.ask(method, &path, Some(&body));
        assert_eq!((changed.code, &changed.json()["checks"]), (200, &check(port)), "{method}: {changed:?}");
        assert_eq!(changed.json()["healthcheck_interval"], 7, "{method}: {changed:?}");
        assert!(interval(), "{method}: as often as before");
    }
    assert_eq!(one.ask("DELETE", &path, None).code, 204);
    let unknown = one.ask("DELETE", &path, None);
    assert_eq!((unknown.code, unknown.json()), (404, json!({"msg": "not found"})));
}

/// The requests are recorded from LINK's own clients: version 0.1 (October 2018), 2.0.7 and 3.3.0.
/// `ID` is the id from the answer to the last POST.
#[test]
#[ignore = "system"]
fn links_own_clients_get_the_answers_that_they_read() {
    const OLD: &str = "Go-http-client/1.1";
    const NEW: &str = "link-cli/dev";
    let one = one();
    // x:admin-admin-admin-admin
    let password = "Basic eDphZG1pbi1hZG1pbi1hZG1pbi1hZG1pbg==";
    let mut id = String::new();
    let mut ask = |agent: &str, method: &str, path: &str, body: &str, code: u16, expected: Value| {
        let length = if method == "GET" || method == "DELETE" {
            String::new()
        } else {
            format!("Content-Length: {}\r\n", body.len())
        };
        // Only the last header is not theirs.
        let request = format!(
            "{method} {} HTTP/1.1\r\nHost: 127.0.0.1:{}\r\nUser-Agent: {agent}\r\n{length}Authorization: \
             {password}\r\nAccept-Encoding: gzip\r\nConnection: close\r\n\r\n{body}",
            path.replace("ID", &id),
            one.port
        );
        let answer = exchange(by_tcp(one.port), request.as_bytes());
        assert_eq!(answer.code, code, "{request}\n{answer:?}");
        if code == 201 {
            let found = answer.json();
            id = found["endpoint"]["id"].as_str().or(found["id"].as_str()).unwrap().to_owned();
        }
        if expected != Value::Null {
            let expected: Value = serde_json::from_str(&expected.to_string().replace("ID", &id)).unwrap();
            assert_eq!(answer.json(), expected, "{request}");
        }
    };
    let check = json!([{"type": "TCP", "host": "127.0.0.1", "port": 1313}]);
    let ip = json!({"id": "ID", "ip": "127.9.9.3/32", "checks": check});
    let there =
        |checks: &Value| json!({"id": "ID", "ip": "127.9.9.3/32", "status": "BOOTING", "checks": checks});

    let add = format!(r#"{{"id":"","ip":"127.9.9.3/32","checks":{check}}}"#) + "\n";
    ask(OLD, "POST", "/ips", &add, 201, ip.clone());
    ask(OLD, "DELETE", "/ips/ID", "", 204, Value::Null);

    let add = format!(r#"{{"id":"","ip":"127.9.9.3/32","checks":{check},"healthcheck_interval":0}}"#) + "\n";
    ask(OLD, "POST", "/ips", &add, 201, ip);
    ask(OLD, "POST", "/ips", &add, 400, json!({"msg": "IP already assigned"}));
    ask(OLD, "GET", "/ips/ID", "", 200, json!({ "ip": there(&check) }));
    ask(OLD, "PATCH", "/ips/ID", "{\"healthchecks\":null}\n", 200, there(&json!([])));
    let change = format!(r#"{{"healthchecks":{check}}}"#) + "\n";
    ask(OLD, "PATCH", "/ips/ID", &change, 200, there(&check));
    let not_here = json!({"msg": "this node is not master of this endpoint"});
    ask(OLD, "POST", "/ips/ID/failover", "", 400, not_here.clone());
    ask(OLD, "POST", "/ips/ID/lock", "", 204, Value::Null);
    ask(OLD, "GET", "/version", "", 200, json!({"version": env!("CARGO_PKG_VERSION")}));
    ask(OLD, "DELETE", "/ips/ID", "", 204, Value::Null);

    let endpoint = json!({
        "id": "ID", "status": "BOOTING", "checks": check, "healthcheck_interval": 0,
        "plugin": "arp", "election_key": "127.9.9.3_32",
    });
    let mut unchecked = endpoint.clone();
    unchecked.as_object_mut().unwrap().remove("checks");
    let add = r#"{"healthcheck_interval":0,"checks":[{"type":"TCP","host":"127.0.0.1","port":1313}],"plugin":"arp","plugin_config":{"ip":"127.9.9.3/32"}}"#;
    ask(NEW, "POST", "/endpoints", &format!("{add}\n"), 201, json!({ "endpoint": endpoint }));
    ask(NEW, "GET", "/endpoints/ID", "", 200, json!({ "endpoint": endpoint }));
    ask(NEW, "GET", "/endpoints/ID/hosts", "", 200, Value::Null);
    ask(NEW, "PATCH", "/endpoints/ID", "{\"healthchecks\":[]}\n", 200, unchecked);
    ask(NEW, "POST", "/endpoints/ID/failover", "", 400, not_here);
    ask(NEW, "DELETE", "/endpoints/ID", "", 204, Value::Null);
}
