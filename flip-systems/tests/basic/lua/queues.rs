//! `flip.lock`, and the module `queue` that is built on it.

use std::time::{Duration, Instant};

use flip_systems::lua::{ScriptCall, ScriptOutcome};

use super::library::{Folder, run};

#[test]
fn a_lock_admits_one_call_at_a_time() {
    let text = "return flip.lock('a', function()
        assert(flip.state.incr('inside', 1) == 1)
        flip.sleep(5)
        return flip.state.incr('inside', -1) == 0
    end)";
    let folder = Folder::new(&[("main", text)]);
    assert_eq!(folder.run(vec![folder.call("main"); 10]), vec![Ok(()); 10]);

    let error = run("flip.lock('a', function() flip.lock('a', print) end)").unwrap_err();
    assert!(error.contains("would wait for itself"), "{error}");
}

#[test]
fn a_lock_ends_however_its_call_ends() {
    let folder = Folder::new(&[
        ("fails", "flip.lock('a', function() error('no') end)"),
        ("later", "flip.lock('a', function() flip.later(600000) end)"),
        ("hangs", "flip.lock('a', function() flip.sleep(600000) end)"),
        ("tries", "return flip.lock('a', function() end, function() return false end)"),
        (
            "until_busy",
            "repeat flip.sleep(1) until flip.lock('a', function() end, function() return true end)",
        ),
        ("waits", "flip.lock('a', function() end)"),
    ]);
    for name in ["fails", "later", "hangs"] {
        let call = ScriptCall { timeout: Duration::from_millis(200), ..folder.call(name) };
        assert!(folder.run(vec![call])[0].is_err(), "{name}");
        assert_eq!(folder.run(vec![folder.call("tries")]), [Ok(())], "{name}");
    }

    let cancelled =
        folder.engine.call(ScriptCall { timeout: Duration::from_secs(600), ..folder.call("hangs") });
    assert_eq!(folder.run(vec![folder.call("until_busy")]), [Ok(())]);
    drop(cancelled);
    assert_eq!(folder.run(vec![folder.call("waits")]), [Ok(())]);
}

#[test]
fn requests_keep_the_rate_and_a_write_overtakes_the_reads() {
    let read = "local queue = require('queue')
        queue.set_limit('shop', 5)
        flip.state.incr('waiting', 1)
        queue.wait('shop', false)
        flip.state.incr('sent', 1)";
    let write = "local queue = require('queue')
        repeat flip.sleep(1) until flip.state.get('waiting') == 12
        local before = flip.state.incr('sent', 0)
        queue.wait('shop', true)
        return flip.state.get('sent') - before < 6";
    let folder = Folder::new(&[("read", read), ("write", write)]);
    let mut calls = vec![folder.call("read"); 12];
    calls.push(folder.call("write"));

    let began = Instant::now();
    assert_eq!(folder.run(calls), vec![Ok(()); 13]);
    assert!(began.elapsed() >= Duration::from_millis(12 * 200));
}

#[test]
fn a_batch_outlives_its_sender_and_leaves_out_a_call_that_has_ended() {
    let stuck = "require('queue').batch('b', 'stuck', function()
        flip.state.set('is sending', true)
        flip.sleep(600000)
    end)";
    let join = "return flip.item == require('queue').batch('b', flip.item, function(entries)
        assert(flip.state.incr('requests', 1) == 1 and #entries == 2, table.concat(entries, ' '))
        return entries
    end)";
    let folder = Folder::new(&[
        ("stuck", stuck),
        ("join", join),
        ("until_set", "repeat flip.sleep(1) until flip.state.get(flip.item)"),
    ]);
    let call = |script: &str, item: &str| ScriptCall {
        item: item.to_owned(),
        timeout: crate::support::TIMEOUT,
        ..folder.call(script)
    };
    let until_set = |key: &str| assert_eq!(folder.run(vec![call("until_set", key)]), [Ok(())]);

    let sender = folder.engine.call(call("stuck", ""));
    until_set("is sending");
    let first = folder.engine.call(call("join", "one"));
    until_set("queue: ticket 2 of b");
    let second = folder.engine.call(call("join", "two"));
    until_set("queue: ticket 3 of b");

    let impatient = ScriptCall { timeout: Duration::from_millis(200), ..call("join", "gone") };
    assert!(folder.run(vec![impatient])[0].is_err());
    drop(sender);

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for waiting in [first, second] {
        assert_eq!(runtime.block_on(waiting).result, Ok(ScriptOutcome::Yes));
    }
}
