//! A closed port counts as evidence that a voter is gone, so a firewall must not look like one.

use std::io::ErrorKind;
use std::process::Command;

use flip_runtime::net::stream::exchange;

use crate::support::net::in_namespace;

#[test]
#[ignore = "system"]
fn only_the_reset_of_a_host_is_a_refused_connection() {
    in_namespace(|| async {
        let rules = "add table inet test; add chain inet test in { type filter hook input priority 0; }; \
                     add rule inet test in tcp dport 2201 reject";
        assert!(Command::new("nft").arg(rules).status().expect("nftables is installed").success());

        for host in ["127.0.0.1", "[::1]"] {
            for (port, expected) in [(2200, ErrorKind::ConnectionRefused), (2201, ErrorKind::HostUnreachable)]
            {
                let to = format!("{host}:{port}").parse().unwrap();
                let error = exchange(None, to, b"hello").await.expect_err("nothing listens");
                assert_eq!(error.kind(), expected, "{to}: {error}");
            }
        }
    });
}
