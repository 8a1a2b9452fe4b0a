//! The parts of a trial that a server keeps while the config changes.

use super::load_quickly;
use crate::base::id::ItemRef;
use crate::config::Config;
use crate::config::ConfigOverrides;
use crate::config::merge::{RetentionNeeds, merge};

/// A server that still has all its items.
struct HasAll;

impl RetentionNeeds for HasAll {
    fn needs_server(&self, _: usize) -> bool {
        false
    }

    fn is_item_local(&self, _: ItemRef) -> bool {
        true
    }

    fn may_redefine_in_place(&self, _: ItemRef, _: bool) -> bool {
        false
    }

    fn may_item_be_held(&self, _: ItemRef) -> bool {
        true
    }
}

fn with_trial(value: &str) -> Config {
    let text = format!(
        r#"{{ "key": "a key for this test", "servers": {{ "a": {{ "ip": "10.0.0.1" }} }},
             "cluster": {{ "system": {{ "ip": {{ "data": ["10.0.0.9"], "trial": {value} }} }} }} }}"#
    );
    let asked = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
    load_quickly(&text, &asked).unwrap().config
}

/// Otherwise flip would take its address away at once, instead of handing it to the other tool.
#[test]
fn a_copy_stays_one_until_it_is_released() {
    let (both, trial) = (with_trial(r#""both""#), with_trial("true"));
    let merged = merge(&both, &trial, &HasAll);
    assert_eq!(merged.outdated.len(), 1);
    assert!(merged.config.systems[0].both && !merged.config.systems[0].trial);
    let merged = merge(&trial, &both, &HasAll);
    assert!(merged.config.systems[0].trial && !merged.config.systems[0].both);
}

/// Otherwise the provider that has the address would not be told that it leaves.
#[test]
fn an_address_is_released_by_the_script_that_has_attached_it() {
    let mut old = with_trial("false");
    old.systems[0].hooks.via = Some("aws".into());
    let wanted = with_trial("false");

    let merged = merge(&old, &wanted, &HasAll);

    assert_eq!(merged.outdated.len(), 1);
    assert!(merged.config.systems[0].is_same_for_hooks(&old.systems[0]));
}
