//! Servers that join.

use super::*;
use crate::wire::join::JOIN_MAGIC;

#[test]
#[ignore = "sim"]
fn a_server_joins_with_its_id_the_key_and_an_address() {
    let mut cluster = TestCluster::daemons(11, "abc");
    cluster.run(SECOND * 11);
    // The catalog needs more than one page, and contains a removal.
    let long = "long".repeat(10_000);
    for n in 0..60 {
        let item = format!(r#"{{"system": "job", "value": {{"name": "i{n}", "note": "{long}"}}}}"#);
        cluster.answer(1, &format!(r#"[{{"set_item": {item}}}]"#)).expect("acknowledged");
    }
    cluster.answer(2, r#"[{"remove_item": {"system": "job", "item": "x"}}]"#).expect("acknowledged");
    let (file, text) = joining("d", "10.0.0.4", r#", "systems": ["job"], "log_level": "debug""#);
    let mut joiner = attempt_of(&file, [1; 16]);
    let catalog = cluster.join(0, &mut joiner).expect("it is taken in");
    cluster.run(SECOND);
    for at in 0..3 {
        assert_eq!(cluster.servers(at), ["a", "b", "c", "d"], "n{at}");
    }
    let (own, local) = catalog::open(&text, &file.config, &[]);
    assert!(own.is_empty() && catalog.is_complete());
    let state = catalog::load_at_start(&own, &local, Some(catalog)).expect("a config");
    assert_eq!(state.config.my().addr, "10.0.0.4:2200".parse().expect("an address"));
    assert_eq!(state.config.content_hash(), cluster[0].config().content_hash());
    assert_eq!(state.config.log_level, config::LogLevel::Debug);
    assert_eq!(state.catalog.digest(), cluster[0].catalog().expect("it has one").digest());
    let reported = |(at, event): &(usize, Event)| {
        *at == 0
            && matches!(event, Event::Asked { by, what, result: Ok(_), .. } if by == "server d" && what == "join")
    };
    assert!(cluster.events.iter().any(reported), "{:?}", cluster.events);
    // Without its state dir, it asks again, and the catalog need not change.
    let before = cluster[0].catalog().map(Catalog::count);
    joiner.again([2; 16]);
    cluster.join(2, &mut joiner).expect("it is one of them");
    cluster.run(SECOND);
    assert_eq!(cluster[0].catalog().map(Catalog::count), before);
    // A file without settings for the cluster can be read again, too.
    let at = cluster.add_host_with_file(text.clone());
    cluster.machines[at].disk.set_catalog(&state.catalog);
    cluster.start(at);
    let reload = Command::File { text: text.replace("debug", "error"), scripts: Vec::new() };
    let reply = cluster.command(at, reload).expect("it is good");
    assert!(reply.contains("contains only local settings") && reply.contains("log_level"), "{reply}");
}

#[test]
fn a_refused_join_gets_the_reason() {
    let mut cluster = TestCluster::daemons(12, "abc");
    cluster.run(SECOND * 2);
    for (id, bind, rest, expected, time_mends) in [
        (
            "a",
            "10.0.0.4",
            "",
            "server a is already running at 10.0.0.1:2200, so it cannot join from 10.0.0.4:2200",
            false,
        ),
        ("d", "10.0.0.2", "", "address 10.0.0.2:2200 is already used by server b", false),
        (
            "d",
            "10.0.0.4",
            r#", "systems": ["jobs"]"#,
            "expected the name of a system (did you mean \"job\"?)",
            true,
        ),
    ] {
        // After some silence of b, its address might become free.
        cluster.run_until(|cluster| cluster[0].parts.base.members.last_heard(1) == Some(cluster.now));
        let (file, _) = joining(id, bind, rest);
        let (why, again) = cluster.join(0, &mut attempt_of(&file, [2; 16])).expect_err(expected);
        assert!(why.contains(expected), "{why}");
        assert_eq!(again, time_mends, "{why}");
        cluster.run(SECOND * 100);
    }
    let (mut other, _) = joining("d", "10.0.0.4", "");
    other.config.key = crate::config::ClusterKey([4; 32]);
    let frame = attempt_of(&other, [3; 16]).question([1; 24]);
    assert!(cluster.request(0, &frame).is_none(), "who has another key learns nothing");
    let (other, _) = joining("d", "10.0.0.4", r#", "cluster_id": "other""#);
    assert!(cluster.request(0, &attempt_of(&other, [3; 16]).question([1; 24])).is_none());
    for len in 0..100 {
        assert!(cluster.request(0, &vec![JOIN_MAGIC; len]).is_none());
    }
    assert_eq!(cluster.servers(0), ["a", "b", "c"]);
}

/// A server that never connected has no vote, whoever announced it.
#[test]
fn a_server_that_is_entered_in_advance_costs_no_quorum() {
    let mut cluster = TestCluster::daemons(16, "a");
    cluster.run(SECOND * 2);
    let reply =
        cluster.answer(0, r#"[{"set_server": {"id": "b", "value": {"ip": "10.0.0.22"}, "new": true}}]"#);
    assert!(
        reply.as_ref().is_ok_and(|reply| reply.contains("it becomes a voter once it is running")),
        "{reply:?}"
    );
    cluster.run(SECOND * 5);
    assert!(cluster[0].has_quorum() && cluster.held(0) == ["x", "y"]);
    cluster.answer(0, r#"[{"remove_server": {"id": "b"}}]"#).expect("the typo can be undone");
    let text = daemon_file("abc", "a", 2, "\"x\"");
    let requester = cluster.ask(0, Command::File { text, scripts: Vec::new() });
    cluster.run(SECOND * 5);
    assert!(cluster.responses[&requester].is_ok(), "{:?}", cluster.responses[&requester]);
    assert!(cluster[0].has_quorum() && cluster.held(0) == ["x"], "a file announces servers, too");
}

/// Item `x` needs a lease from each majority, and there is always one.
#[test]
fn servers_join_one_by_one_and_no_lease_is_lost() {
    let mut cluster = TestCluster::daemons(17, "a");
    cluster.run(SECOND * 2);
    cluster
        .answer(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"isolated": "drop", "prefer": "a"}}}]"#)
        .expect("it is alone");
    cluster.run(SECOND * 8);
    assert!(cluster.held(0).contains(&"x".to_owned()));
    for (id, voters) in [('b', 2), ('c', 3), ('d', 3)] {
        cluster.add_joiner(0);
        for _ in 0..1_500 {
            cluster.run(MS(10));
            let holders = (0..cluster.hosts.len()).filter(|at| cluster.held(*at).contains(&"x".to_owned()));
            assert_eq!(holders.count(), 1, "{id} joins, at {:?}", cluster.now);
            assert!(cluster[0].has_quorum(), "{id} joins");
        }
        assert_eq!(cluster[0].config().voters.len(), voters, "{id} joined");
    }
    // The last one has no vote, until another one is removed.
    let removal = Command::from_edits(vec![Edit::RemoveServer { id: "b".into() }], false);
    cluster.command(0, removal).expect("two others agree");
    cluster.run(SECOND * 15);
    let config = cluster[0].config();
    let voters: Vec<_> = config.voters.iter().map(|voter| &config.servers[*voter].id[..]).collect();
    assert_eq!(voters, ["a", "c", "d"]);
}

/// A healthy cluster of three has to survive the loss of its first server.
#[test]
fn a_cluster_is_not_healthy_before_those_who_joined_have_their_votes() {
    // The first one that joins has its vote at once.
    waits_for_votes(TestCluster::daemons(18, "a"), "(c: becomes a voter in a few seconds");
}

fn waits_for_votes(mut cluster: TestCluster, problem: &str) {
    cluster.run(SECOND * 2);
    cluster
        .answer(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"isolated": "drop"}}}]"#)
        .expect("it is alone");
    cluster.run(SECOND * 8);
    cluster.add_joiner(0);
    cluster.add_joiner(0);
    cluster.run(SECOND);
    let troubles = |cluster: &TestCluster| cluster[0].status(cluster.now).problem_summary();
    let first = troubles(&cluster).unwrap_or_default();
    assert!(first.contains(problem), "{first}");
    let end = cluster.now + SECOND * 30;
    while let Some(troubles) = troubles(&cluster) {
        assert!(cluster.now < end, "{troubles}");
        cluster.run(MS(10));
    }
    assert_eq!(cluster[0].config().voters.len(), 3);
}

#[test]
fn servers_that_join_and_die_cost_the_others_no_quorum() {
    let mut cluster = TestCluster::daemons(14, "abc");
    cluster.run(SECOND * 11);
    for (at, id) in ["d", "e", "f", "g"].into_iter().enumerate() {
        let (file, _) = joining(id, &format!("10.0.0.{}", 4 + at), "");
        let attempt = [u8::try_from(at + 1).expect("few"); 16];
        cluster.join(at % 3, &mut attempt_of(&file, attempt)).expect("taken in");
    }
    cluster.run(SECOND * 5);
    let config = cluster[0].config();
    assert_eq!((config.servers.len(), config.voters.len(), config.quorum), (7, 3, 2));
    assert!(cluster[0].has_quorum());
}

#[test]
fn a_server_that_is_down_comes_back_at_another_address() {
    let mut cluster = TestCluster::daemons(15, "abc");
    cluster.run(SECOND * 11);
    let (moved, _) = joining("c", "10.0.0.33", "");
    let (why, _) = cluster.join(0, &mut attempt_of(&moved, [1; 16])).expect_err("it is up");
    assert!(why.contains("is already running at"), "{why}");
    cluster.power_off(2);
    cluster.run(SECOND * 5);
    let catalog = cluster.join(0, &mut attempt_of(&moved, [2; 16])).expect("nobody is there any more");
    let entry = catalog.value(&CatalogKey::Server("c".into())).expect("it is there");
    assert!(entry.contains("10.0.0.33") && entry.contains("job"), "{entry}");
    let present = cluster.join(1, &mut Joiner::of_member(&moved.config, [3; 16])).expect("the catalog alone");
    assert_eq!(present.value(&CatalogKey::Server("c".into())), Some(entry));
}

#[test]
fn replayed_join_requests_change_nothing() {
    let mut cluster = TestCluster::daemons(13, "abc");
    cluster.run(SECOND * 11);
    let (file, _) = joining("d", "10.0.0.4", "");
    let mut joiner = attempt_of(&file, [1; 16]);
    let first = joiner.question([1; 24]);
    let answer = cluster.request(0, &first).expect("a challenge");
    assert!(answer.len() < first.len() + 64, "it is not worth to be asked in another's name");
    assert!(matches!(joiner.answer(&answer), Ok(JoinStep::Ask)));
    assert!(joiner.answer(&first).is_err(), "a question is no answer");
    assert!(attempt_of(&file, [2; 16]).answer(&answer).is_err(), "it is another's");
    let entering = joiner.question([2; 24]);
    // Other servers take this frame for a replay, and after a while this one does, too.
    let mut reply = |cluster: &mut TestCluster, at: usize| {
        let answer = cluster.request(at, &entering).expect("an answer");
        joiner.answer(&answer).expect("it is one")
    };
    assert!(matches!(reply(&mut cluster, 1), JoinStep::Ask), "a challenge");
    cluster.run(SECOND);
    assert_eq!(cluster.servers(1), ["a", "b", "c"]);
    assert!(matches!(reply(&mut cluster, 0), JoinStep::Wait));
    cluster.run(SECOND);
    assert_eq!(cluster.servers(1), ["a", "b", "c", "d"]);
    cluster.answer(0, r#"[{"remove_server": {"id": "d"}}]"#).expect("acknowledged");
    assert_eq!(cluster.servers(1), ["a", "b", "c"]);
    assert!(
        matches!(reply(&mut cluster, 0), JoinStep::Ask),
        "an attempt has one end, though it was entered once"
    );
    cluster.run(SECOND * 120);
    reply(&mut cluster, 0);
    cluster.run(SECOND * 2);
    assert_eq!(cluster.servers(0), ["a", "b", "c"], "what was recorded is worth nothing");
}
