//! The effects of link changes on the addresses on them, in separate network namespaces.

use std::process::Command;
use std::time::Duration;

use flip_core::id::ItemRef;
use flip_systems::internal::Systems;
use flip_systems::system::SystemReport;
use tokio::time::timeout;

use crate::support::net::{
    V4, V6, Wire, alive, bound, cable, config, down, dropped, here, in_namespace, ip, item, overrun,
};

fn trouble(text: &str) -> SystemReport {
    SystemReport::Usable(Some(text.to_owned()))
}

const WELL: SystemReport = SystemReport::Usable(None);

/// Returns the next reports about both items, which must be equal.
async fn both(systems: &Systems) -> SystemReport {
    let words: [(ItemRef, SystemReport); 2] = [systems.next_report().await, systems.next_report().await];
    assert_eq!((words[0].0, words[1].0, &words[0].1), (item(0), item(1), &words[1].1));
    words[0].1.clone()
}

async fn silent(systems: &Systems) {
    let word = timeout(Duration::from_millis(100), systems.next_report()).await;
    word.expect_err("nothing changed");
}

#[test]
#[ignore = "system"]
fn a_link_that_goes_is_told_of_once_for_each_item() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        assert_eq!(systems.try_next_report(), None, "nothing is wrong");
        alive(&systems, 0).await.unwrap();
        silent(&systems).await;
        ip("link set v1 down");
        assert_eq!(both(&systems).await, trouble("v0 has no carrier"));
        ip("link set v1 up");
        assert_eq!(both(&systems).await, WELL);
        assert_eq!(here(&systems).await, [true, false], "a carrier takes no address along");
        ip("link set v0 down");
        assert_eq!(both(&systems).await, trouble("v0 is down"));
        ip("link set v0 up");
        // The carrier causes one or two changes.
        while both(&systems).await != WELL {}
        silent(&systems).await;
    });
}

#[test]
#[ignore = "system"]
fn a_link_that_is_removed_or_renamed_is_told_of_and_comes_back() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        alive(&systems, 0).await.unwrap();
        ip("link del v0");
        assert_eq!(both(&systems).await, trouble("interface v0 does not exist"));
        assert_eq!(systems.drift().await, (item(0), false));
        down(&systems, 0).await.unwrap();
        cable();
        while both(&systems).await != WELL {}
        ip("link set v0 down");
        assert_eq!(both(&systems).await, trouble("v0 is down"));
        ip("link set v0 name w0");
        let text = "v0 was renamed to w0: rename it back, or change \"interface\" in the config";
        assert_eq!(both(&systems).await, trouble(text));
        ip("link set w0 up");
        silent(&systems).await;
        ip("link set w0 down");
        ip("link set w0 name v0");
        ip("link set v0 up");
        while both(&systems).await != WELL {}
        alive(&systems, 0).await.unwrap();
        assert_eq!(bound("v0", V4).len(), 1);
    });
}

/// Linux can rename a link that is up since version 6.2.
#[test]
#[ignore = "system"]
fn a_link_that_is_renamed_with_an_address_on_it_loses_that() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        alive(&systems, 0).await.unwrap();
        alive(&systems, 1).await.unwrap();
        let renamed = Command::new("ip").args(["link", "set", "v0", "name", "w0"]).status().unwrap();
        assert!(renamed.success(), "renaming a link that is up needs Linux 6.2");
        let text = "v0 was renamed to w0: rename it back, or change \"interface\" in the config";
        assert_eq!(both(&systems).await, trouble(text));
        assert_eq!(systems.drift().await, (item(0), false));
        assert_eq!((bound("w0", V4).len(), bound("w0", V6).len()), (0, 0));
    });
}

#[test]
#[ignore = "system"]
fn what_is_wrong_at_the_start_is_told_before_anything_else() {
    in_namespace(|| async {
        ip("link set v1 down");
        let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        assert_eq!(systems.try_next_report(), Some((item(0), trouble("v0 has no carrier"))));
        assert_eq!(systems.try_next_report(), Some((item(1), trouble("v0 has no carrier"))));
        assert_eq!(systems.try_next_report(), None);
    });
}

#[test]
#[ignore = "system"]
fn a_new_hardware_address_is_announced_though_its_notice_was_lost() {
    in_namespace(|| async {
        let mut quiet = config("v0", &[V4]);
        // After a stall the first announcement is skipped, because the core may have decided
        // otherwise by then.
        let twice = serde_json::json!({"count": 2, "interval": 10, "again_after": []});
        quiet.systems[0].config.insert("announce".to_owned(), twice);
        let systems = Systems::open(&quiet).unwrap();
        alive(&systems, 0).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let mut wire = Wire::tap("v1");
        overrun("link set v0 address 02:00:5e:00:00:54\n");
        wire.announcement().await;
    });
}

#[test]
#[ignore = "system"]
fn more_changes_than_the_socket_holds_lose_nothing_that_counts() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
        alive(&systems, 0).await.unwrap();
        alive(&systems, 1).await.unwrap();
        assert_eq!(dropped(), 0);
        overrun(&format!("addr del {V4}/32 dev v0\nlink set v1 down\n"));
        assert_eq!(both(&systems).await, trouble("v0 has no carrier"));
        assert_eq!(systems.drift().await, (item(0), false));
        // Later notices are received again.
        ip("link set v1 up");
        assert_eq!(both(&systems).await, WELL);
        ip(&format!("addr del {V6}/128 dev v0"));
        assert_eq!(systems.drift().await, (item(1), false));
    });
}
