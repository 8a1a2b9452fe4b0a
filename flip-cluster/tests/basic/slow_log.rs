//! A member whose log is written by a writer that hangs.

use std::io::Write;
use std::sync::{Arc, Mutex};

use flip::{Cluster, Lease};
use tokio::time::timeout;
use tracing::instrument::WithSubscriber as _;

use crate::support::{SECRET, secs};

/// Writes only while the test does not hold its lock.
#[derive(Clone, Default)]
struct Pipe(Arc<Mutex<Vec<u8>>>);

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_member_gets_its_lease_while_the_writer_hangs_and_the_lines_follow() {
    let pipe = Pipe::default();
    let writer = pipe.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

    let blocked = pipe.0.lock().unwrap();
    let cluster = runtime.block_on(async {
        let builder = Cluster::builder("test", SECRET).id("a").bind("127.0.0.1:0");
        let cluster = timeout(secs(60), builder.join().with_subscriber(subscriber)).await.unwrap().unwrap();
        let leader =
            cluster.singleton("leader", async |lease: Lease<String>| lease.revoked().await).await.unwrap();
        timeout(secs(60), leader.wait_for_owner(&"leader".into())).await.unwrap().unwrap();
        cluster
    });
    drop(blocked);
    runtime.block_on(cluster.leave()).unwrap();

    let log = String::from_utf8(pipe.0.lock().unwrap().clone()).unwrap();
    let has_span_and_fields =
        |line: &str| line.contains("flip{member=\"a\"}") && line.contains("item=\"leader\"");
    assert!(log.lines().any(has_span_and_fields), "{log}");
}
