use std::time::Duration;

use super::*;
use crate::base::event::{CaseCause, Reason, Refusal};
use crate::testing;

fn config() -> Config {
    let mut config = testing::config("abc", "a");
    config.systems[0].items = testing::items(2);
    config.systems[0].checks = vec![testing::check(crate::config::CheckKind::Lua { script: "s".into() })];
    config
}

#[test]
fn names_instead_of_positions_and_numbers_with_units() {
    let config = config();
    let line = |event: &Event| Record::new(event, &config, 1, 0).line();
    let item = ItemRef { system: 0, item: 1 };
    let table = [
        (
            Event::MemberDown { server: 1, generation: 3, voters: vec![0, 2] },
            "member is down server=b generation=3 voters=a,c",
        ),
        (
            Event::CaseClosed { server: 1, after: Duration::from_nanos(1_234_567_499) },
            "suspicion cleared: member is responding server=b after_ms=1234.567",
        ),
        (
            Event::Item { item, from: ItemState::Acquiring, to: ItemState::Active, reason: Reason::HookDone },
            "item is active here server=a system=test item=1 from=acquiring to=active reason=hook_done",
        ),
        (
            Event::Usable { item, trouble: Some("eth0 has no carrier".into()) },
            "item is unusable on this server system=test item=1 \
             error=\"eth0 has no carrier\" on=false",
        ),
        (
            Event::KeysChanged { ids: vec![1, 0xab], active: 0xab },
            "keys changed: the first listed key is in use keys=ab,01",
        ),
    ];
    for (event, expected) in table {
        assert_eq!(line(&event), expected);
    }
}

#[test]
fn words_are_those_of_the_status() {
    for reason in Reason::ALL {
        assert_eq!(serde_json::to_value(reason).unwrap(), reason.name());
    }
    for refusal in Refusal::ALL {
        assert_eq!(serde_json::to_value(refusal).unwrap(), refusal.name());
    }
    let states = [ItemState::Standby, ItemState::Acquiring, ItemState::Active, ItemState::Releasing];
    for state in states.into_iter().chain([ItemState::Failing, ItemState::Unclean]) {
        assert_eq!(serde_json::to_value(state).unwrap(), state.name());
    }
    for cause in [CaseCause::ProbeFailed, CaseCause::Suspicion, CaseCause::Ballot, CaseCause::NeverSeen] {
        assert_eq!(serde_json::to_value(cause).unwrap(), cause.name());
    }
}

#[test]
fn an_active_item_says_why_it_came() {
    use ItemState::{Acquiring, Active, Releasing, Standby, Unclean};

    let config = config();
    let mut causes = MoveCauses::default();
    let item = ItemRef { system: 0, item: 1 };
    let mut cause = |from, to, reason| {
        let event = Event::Item { item, from, to, reason };
        let mut record = Record::new(&event, &config, 1, 0);
        causes.add(&mut record, &event, &config);
        record.cause
    };
    assert_eq!(cause(Standby, Acquiring, Reason::Failover), None);
    assert_eq!(cause(Acquiring, Active, Reason::HookDone).as_deref(), Some("failover"));
    assert_eq!(cause(Active, Releasing, Reason::Failback), None);
    assert_eq!(cause(Releasing, Unclean, Reason::HookFailed), None);
    assert_eq!(cause(Unclean, Standby, Reason::HookDone).as_deref(), Some("failback"));
    assert_eq!(cause(Standby, Acquiring, Reason::Failover), None);
    assert_eq!(cause(Acquiring, Releasing, Reason::HookFailed), None);
    assert_eq!(cause(Releasing, Standby, Reason::HookDone).as_deref(), Some("hook_failed"));
    assert_eq!(cause(Standby, Active, Reason::Adopted).as_deref(), Some("adopted"));
}
