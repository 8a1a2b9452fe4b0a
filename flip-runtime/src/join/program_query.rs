//! Sends a request over TCP to the program that runs another node, such as a daemon. flip-core's
//! `ProgramQuery` makes the frames and reads the responses, and this file does the I/O.
//!
//! One query takes several exchanges. The node first answers with a challenge, and then with "wait"
//! until its program has a response.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::config::ClusterKey;
use flip_core::internal::join::{InvalidResponse, ProgramQuery, ProgramQueryStep};
use tokio::time::{Instant, sleep, timeout_at};

use super::{HOST, random};
use crate::net::stream;

/// The interval at which a request is repeated while the program is still working on it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends a request to the program that runs the node at an address, and returns its response. The
/// node's cluster has this key and id; this server need not be in it.
///
/// # Errors
/// One line for the operator: why there is no answer.
pub async fn ask_program(
    to: SocketAddr,
    (key, cluster_id): (&ClusterKey, &str),
    text: &str,
    timeout: Duration,
) -> Result<String, String> {
    let deadline = Instant::now() + timeout;
    let mut query = ProgramQuery::new(key, cluster_id, text, random(HOST)?);
    // A node with another key closes the connection, and asking again is useless. But once the node
    // has proved that it has the key, a closed connection means that it restarts.
    let mut has_proved_key = false;

    loop {
        // A host that is down sends no reset, so the exchange is limited to the caller's deadline.
        let request = query.question(random(HOST)?);
        let exchange = timeout_at(deadline, stream::exchange(None, to, &request));
        let result = exchange.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

        let error_if_out_of_time = match result {
            Ok(response) => match query.answer(&response) {
                Ok(ProgramQueryStep::Answer(text)) => return Ok(text),
                Ok(ProgramQueryStep::Refused(why)) => return Err(why),
                // The node has answered under the key, and the query goes on with its next request
                // at once.
                Ok(ProgramQueryStep::Ask) => {
                    has_proved_key = true;
                    continue;
                }
                // The program is still working.
                Ok(ProgramQueryStep::Wait) => "timed out waiting for the server's response".to_owned(),
                Err(InvalidResponse) => "the server sent an invalid response".to_owned(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !has_proved_key => {
                return Err("the server closed the connection: it uses a different key".to_owned());
            }
            Err(error) => format!("the server does not answer: {error}"),
        };

        if Instant::now() + POLL_INTERVAL >= deadline {
            return Err(error_if_out_of_time);
        }
        sleep(POLL_INTERVAL).await;
    }
}
