//! Web services of cloud providers as their documentation describes them, with their limits and
//! delays, but faster.

use std::io::{Read, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Answers each request on its own thread.
pub fn serve(answer: impl Fn(&str) -> (u16, String) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let answer = Arc::new(answer);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, answer) = (stream.unwrap(), Arc::clone(&answer));
            std::thread::spawn(move || {
                let (status, body) = answer(&request(&mut stream));
                let length = body.len();
                let text = format!(
                    "HTTP/1.1 {status} X\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
                );
                // A client that was stopped is gone.
                let _ = stream.write_all(text.as_bytes());
            });
        }
    });
    url
}

/// Reads a whole request.
pub fn request(stream: &mut impl Read) -> String {
    let mut request = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let read = stream.read(&mut buffer).unwrap();
        request.extend_from_slice(&buffer[..read]);
        let text = String::from_utf8_lossy(&request).into_owned();
        if read == 0 {
            return text;
        }
        let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        if body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
            return text;
        }
    }
}

/// Hetzner's Robot with one failover address. It answers a switch when it is done, and refuses
/// others meanwhile. Three wrong logins block the client.
#[derive(Clone)]
pub struct Robot {
    pub url: String,
    pub state: Arc<Mutex<RobotState>>,
}

#[derive(Debug, Default)]
pub struct RobotState {
    /// The server to which the address is routed.
    pub active: String,
    /// The duration of a switch.
    pub switch: Duration,
    /// The number of further requests until a switch ends that another client began.
    pub foreign: u32,
    pub switching: bool,
    pub wrong_logins: u32,
    pub switches: u32,
}

/// `printf 'user:right' | base64`
const LOGIN: &str = "authorization: Basic dXNlcjpyaWdodA==\r\n";

impl Robot {
    pub fn new(state: RobotState) -> Self {
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        let url = serve(move |request| Self::answer(&shared, request));
        Self { url, state }
    }

    pub fn state(&self) -> MutexGuard<'_, RobotState> {
        self.state.lock().unwrap()
    }

    /// Returns the server to which the address is routed, and the number of switches.
    pub fn switches(&self) -> (String, u32) {
        let state = self.state();
        (state.active.clone(), state.switches)
    }

    fn answer(state: &Mutex<RobotState>, request: &str) -> (u16, String) {
        let error = |status: u16, code: &str| {
            (status, format!(r#"{{"error":{{"status":{status},"code":"{code}","message":"…"}}}}"#))
        };
        let routed_to = |server: &str| (200, format!(r#"{{"failover":{{"active_server_ip":"{server}"}}}}"#));
        let server = request.rsplit_once("\r\n\r\nactive_server_ip=").unwrap_or_default().1;
        let duration = {
            let mut state = state.lock().unwrap();
            if state.wrong_logins >= 3 {
                return error(403, "BLOCKED");
            }
            if !request.contains(LOGIN) {
                state.wrong_logins += 1;
                return error(401, "UNAUTHORIZED");
            }
            if request.starts_with("GET ") {
                return routed_to(&state.active);
            }
            if state.switching || state.foreign > 0 {
                state.foreign = state.foreign.saturating_sub(1);
                return error(409, "FAILOVER_LOCKED");
            }
            if state.active == server {
                return error(409, "FAILOVER_ALREADY_ROUTED");
            }
            state.switching = true;
            state.switch
        };
        std::thread::sleep(duration);
        let mut state = state.lock().unwrap();
        state.switching = false;
        state.switches += 1;
        server.clone_into(&mut state.active);
        routed_to(server)
    }
}

/// Amazon Route 53: an account may send a burst of requests and then a limited number per second,
/// and a zone accepts one change at a time.
#[derive(Clone)]
pub struct Route53 {
    pub url: String,
    pub state: Arc<Mutex<Route53State>>,
}

#[derive(Debug)]
pub struct Route53State {
    /// The remaining requests, and when they were counted.
    left: f64,
    counted: Instant,
    busy_until: Instant,
    /// The bodies of the accepted changes.
    pub changes: Vec<String>,
    pub throttled: u32,
    pub refused_as_busy: u32,
}

impl Route53 {
    pub fn new(burst: u32, a_second: u32, change: Duration) -> Self {
        let now = Instant::now();
        let state = Arc::new(Mutex::new(Route53State {
            left: burst.into(),
            counted: now,
            busy_until: now,
            changes: Vec::new(),
            throttled: 0,
            refused_as_busy: 0,
        }));
        let shared = Arc::clone(&state);
        let url = serve(move |request| {
            let error = |code: &str, message: &str| {
                (
                    400,
                    format!(
                        "<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code><Message>{message}</Message></Error></ErrorResponse>"
                    ),
                )
            };
            let mut state = shared.lock().unwrap();
            let now = Instant::now();
            let more = (now - state.counted).as_secs_f64() * f64::from(a_second);
            state.left = (state.left + more).min(burst.into());
            state.counted = now;
            if state.left < 1.0 {
                state.throttled += 1;
                return error("Throttling", "Rate exceeded");
            }
            state.left -= 1.0;
            if now < state.busy_until {
                state.refused_as_busy += 1;
                return error(
                    "PriorRequestNotComplete",
                    "The request was rejected because Route 53 was still processing a prior request.",
                );
            }
            state.busy_until = now + change;
            state.changes.push(request.to_owned());
            (200, "<ChangeResourceRecordSetsResponse/>".to_owned())
        });
        Self { url, state }
    }
}
