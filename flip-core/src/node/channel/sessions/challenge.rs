//! A *challenge*: a random number that another process must echo in a `Hello` message, to prove
//! that its datagrams are no replays.

use crate::base::limits;
use crate::base::time::Time;
use crate::wire::message::Hello;

/// A random number of this process, and since when it waits for its echo.
#[derive(Debug, Default)]
pub(super) struct SessionChallenge(Option<(u64, Time)>);

impl SessionChallenge {
    /// Returns the challenge. It stays the same until it is answered or too old, so that nobody can
    /// invalidate it by asking for another.
    pub(super) fn get(&mut self, random: u64, now: Time) -> [u8; 8] {
        if let Some((challenge, since)) = self.0
            && now.since(since) <= limits::CHALLENGE_TTL / 2
        {
            return challenge.to_be_bytes();
        }

        // In a hello, zero stands for no challenge.
        let challenge = random.max(1);
        self.0 = Some((challenge, now));
        challenge.to_be_bytes()
    }

    /// Returns whether a hello answers the challenge in time. A challenge can be answered once.
    pub(super) fn verify(&mut self, hello: &Hello, now: Time) -> bool {
        let Some((challenge, since)) = self.0 else { return false };
        if challenge != u64::from_be_bytes(hello.proof) || now.since(since) > limits::CHALLENGE_TTL {
            return false;
        }

        self.0 = None;
        true
    }
}
