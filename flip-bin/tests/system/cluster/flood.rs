//! A flood of forged datagrams does no harm to the cluster.

use std::time::Duration;

use flip_tests::flood::{self, Options};

use crate::support::flip;

#[test]
#[ignore = "system"]
fn three_seconds_of_forged_datagrams_do_no_harm() {
    // About as many as a debug build of the daemon can read. More would cost the cluster its own
    // datagrams.
    let options = Options { span: Duration::from_secs(3), rate: 200_000, senders: 1 };
    let report = flood::run(flip(), options).unwrap();
    eprintln!("{report:?}");
    assert!(report.sent > 10_000, "hardly a flood: {report:?}");
    assert!(report.refused > 1_000, "it reached nobody: {report:?}");
    assert_eq!(report.harm, Vec::<String>::new(), "{report:?}");
    assert!(report.growth() < 10 << 20, "{report:?}");
}
