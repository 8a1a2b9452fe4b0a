//! Nodes whose key changes.

use super::*;

fn ring(node: &Node) -> &KeyRing {
    node.parts.base.cx.channel.seals.ring()
}

/// Fault matrix row 40: all servers keep talking, nothing is refused, and the old key opens nothing
/// in the end.
#[test]
fn keys_rotate_under_load_without_a_gap() {
    let mut lan = lan_of("abcde");
    let (old, new) = (key_id(&testing::config("a", "a").key), key_id(&NEW));
    let recorded = lan.tap.record.last().expect("some").clone();
    let answer = lan.command(0, Command::KeyAdd { key: NEW.clone() });
    assert_eq!(answer, Ok(format!("key {new:02x} added on all servers that are up")));
    assert!(lan.command(1, Command::KeyRemove { id: old }).is_err(), "it is in use");
    assert_eq!(
        lan.command(1, Command::KeyUse { id: new }),
        Ok(format!("key {new:02x} is in use on all servers that are up"))
    );
    assert!(lan.command(2, Command::KeyRemove { id: old }).is_ok());
    lan.run(20 * SECOND);
    assert_eq!((lan.unopened(), lan.verdicts()), (0, 0));
    for (n, node) in lan.nodes().enumerate() {
        assert_eq!(ring(node).ids().collect::<Vec<_>>(), [new]);
        let status = node.status(lan.now).keys;
        assert!(status.len() == 1 && status[0].in_use && status[0].servers.len() == 5, "{n}: {status:?}");
    }
    assert!(lan.tap.record.last().expect("some").data[1] == new);
    let n = (0..5).find(|n| lan.addr(*n) == recorded.to).expect("a node");
    lan.receive(n, &recorded);
    assert_eq!(lan.count(n, Refusal::Cluster), 1, "the old key is dead");
    // After a restart, a server uses the stored ring, although its config has the old key.
    lan.restore_as(3, 33);
    lan.handle(3, Input::Timeout);
    lan.run(3 * SECOND);
    assert!(lan[0].view().get(3).generation == 33 && lan.verdicts() == 0);
}

/// The same if packets overtake each other and each step follows the last one at once. No server
/// uses a key that the receiver lacks, whatever arrives first.
#[test]
#[ignore = "sim"]
fn keys_rotate_however_packets_are_ordered() {
    for seed in 0..3 {
        let mut lan = lan_of("abcde");
        lan.rng = StdRng::seed_from_u64(seed);
        lan.pace = Some(MILLI..=MAX_DELAY);
        let mut last = key_id(&testing::config("a", "a").key);
        for round in 0..3u8 {
            let key = ClusterKey([100 + round; 32]);
            let id = key_id(&key);
            let n = usize::from(round);
            lan.command(n, Command::KeyAdd { key }).expect("added");
            lan.command(n + 1, Command::KeyUse { id }).expect("used");
            lan.command(n + 2, Command::KeyRemove { id: last }).expect("removed");
            last = id;
        }
        lan.run(20 * SECOND);
        assert_eq!((lan.unopened(), lan.verdicts()), (0, 0), "seed {seed}");
        assert!(lan.nodes().all(|node| ring(node).ids().collect::<Vec<_>>() == [last]));
    }
}

/// A member that was away learns the ring from those with which it shares a key.
#[test]
fn a_returning_server_learns_the_keys() {
    let mut lan = lan_of("abcde");
    let new = key_id(&NEW);
    lan.cut_off(&[4]);
    lan.run(5 * SECOND);
    assert!(!lan[0].view().is_up(4));
    let answer = lan.command(0, Command::KeyAdd { key: NEW.clone() }).expect("added");
    assert!(
        answer.ends_with(
            "e will be updated after reconnecting, which requires a key that the cluster still accepts"
        ),
        "{answer}"
    );
    assert!(lan.command(0, Command::KeyUse { id: new }).is_ok());
    let alone = lan.command(4, Command::KeyAdd { key: ClusterKey([43; 32]) });
    assert!(alone.is_err_and(|error| error.contains("no quorum")));
    lan.heal();
    lan.run(10 * SECOND);
    assert!(lan.all_up());
    assert_eq!(ring(&lan[4]), ring(&lan[0]));
    assert_eq!(ring(&lan[4]).active(), new);
}

/// The key was written into the config of a cluster that had none, and the daemons were restarted.
#[test]
fn a_key_that_is_not_in_use_yet_is_reported() {
    let mut lan = empty_lan();
    let config = testing::config("a", "a");
    let none = default_key(&config.cluster_id);
    lan.add_node(Config { key: none.clone(), ..config.clone() });
    lan.command(0, Command::KeyAdd { key: NEW.clone() }).expect("added");
    let restarted = lan.add_host(Config { key: NEW.clone(), ..config });
    lan.machines[restarted].disk = lan.machines[0].disk.clone();
    lan.restore(restarted);
    let expected = format!(
        "a key is configured but not in use yet, so any host can join the cluster. Run \
         `flip key use {:02x}`. Run `flip key remove {:02x}`",
        key_id(&NEW),
        key_id(&none)
    );
    assert!(lan.hints(restarted).contains(&expected), "{:?}", lan.hints(restarted));
    lan.command(0, Command::KeyUse { id: key_id(&NEW) }).expect("used");
    assert_eq!(lan.hints(0), [] as [String; 0]);
}

/// Nobody may have kept the text of the new key. The old one is in every config file.
#[test]
fn a_server_that_missed_a_key_rotation_is_let_in_by_a_command() {
    let mut lan = lan_of("abc");
    let (old, new) = (key_id(&testing::config("a", "a").key), key_id(&NEW));
    lan.cut_off(&[2]);
    lan.run(5 * SECOND);
    lan.command(0, Command::KeyAdd { key: NEW.clone() }).expect("added");
    lan.command(0, Command::KeyUse { id: new }).expect("used");
    lan.command(0, Command::KeyRemove { id: old }).expect("removed");
    lan.run(11 * SECOND);
    lan.heal();
    lan.run(10 * SECOND);
    let hints = lan.hints(0);
    let text = "datagrams from 127.0.0.1 (server c) cannot be decrypted: c uses a key that was removed from \
        the cluster but is still in this server's config file. To let c in, run `flip key add config`";
    assert!(hints.iter().any(|hint| hint == text), "{hints:?}");
    let hints = lan.hints(2);
    assert!(
        hints.iter().any(|hint| hint.contains("`flip key add config` on another server, such as a")),
        "{hints:?}"
    );
    let before = hints.iter().find_map(|hint| hint.split_once("run `flip key add config`"));
    assert!(before.is_some_and(|(before, _)| before.contains("copy the key file of a working server")));
    lan.command(0, Command::KeyAddOwn).expect("added");
    let again = lan.command(0, Command::KeyAddOwn).expect_err("it is there");
    assert!(again.contains("copy this server's key file to it and restart flip there"), "{again}");
    lan.run(5 * SECOND);
    assert!(lan[2].has_quorum());
    lan.command(1, Command::KeyRemove { id: old }).expect("c has the new key by now");
    lan.run(15 * SECOND);
    assert!(lan[2].has_quorum());
}

/// No key is used before all servers that are up have it. The error names those that did not
/// confirm it.
#[test]
fn a_key_that_somebody_lacks_is_not_used() {
    let mut lan = lan_of("abcde");
    // The other servers hear both, so neither is declared down.
    lan.cut_link(0, 2);
    let error = lan.command(0, Command::KeyAdd { key: NEW.clone() }).expect_err("c cannot confirm");
    assert!(error.contains("but c did not confirm the change"), "{error}");
    let error = lan.command(0, Command::KeyUse { id: key_id(&NEW) }).expect_err("c cannot confirm");
    assert!(error.starts_with("nothing was changed: c did not confirm"), "{error}");
    assert!(lan.nodes().all(|node| ring(node).active() != key_id(&NEW)));
    assert_eq!(ring(&lan[2]), ring(&lan[0]), "c learned it from the others");
    lan.heal();
    assert!(lan.command(2, Command::KeyUse { id: key_id(&NEW) }).is_ok());
}

/// The server c was set up with a key of its own, and then gets the cluster's key file.
#[test]
fn the_key_of_a_server_that_has_never_met_another_yields_to_its_file() {
    let right = testing::config("abc", "c");
    let mistaken = Config { key: NEW.clone(), ..right.clone() };
    let mut lan =
        TestCluster::from_configs([testing::config("abc", "a"), testing::config("abc", "b"), mistaken]);
    lan.run(5 * SECOND);
    assert!(lan[0].has_quorum() && !lan[2].has_quorum());

    lan.hosts[2].config = Some(right.clone());
    lan.restore(2);
    lan.handle(2, Input::Timeout);
    lan.run(5 * SECOND);

    assert!(lan[2].has_quorum());
    for node in lan.nodes() {
        assert_eq!(*ring(node), KeyRing::new(right.key.clone()));
    }
}
