//! Sends requests to a daemon for the command line, over its Unix socket or by TCP. All methods
//! block; each client has a small async runtime inside.
//!
//! With `--global`, requests go to the federation that the daemon's cluster belongs to. They use
//! the same paths with a prefix.

mod sse;
mod tcp;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use flip_systems::flip::http_exchange;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::cli::{ClientArgs, StateArgs};
use crate::paths;
use crate::shared::api::{CommandResponse, ErrorBody, ErrorDetail, FEDERATION_PREFIX, UNACKNOWLEDGED};
use crate::shared::outcome::Failure;
use sse::{ServerSentEvent, SseStream};
use tcp::TcpTarget;

/// The time limit for a response. The daemon's own limit for its event loop is shorter, so that its
/// error arrives first.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit code when a daemon refuses.
pub const EXIT_REFUSED: u8 = 1;
/// The exit code when there is no daemon.
pub const EXIT_NO_DAEMON: u8 = 2;
/// The exit code when a command is in effect, but has not been acknowledged yet.
pub const EXIT_PENDING: u8 = 3;
/// The interval at which the status of a federation is polled.
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

type ClientResult<T> = Result<T, ClientError>;
type EventInbox = Receiver<ServerSentEvent>;
type ResponseBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// A connection to a daemon: a Unix socket, TCP, or TLS.
trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// The reason why there is no usable answer.
#[derive(Debug)]
pub enum ClientError {
    /// No daemon answers, or only one of another version.
    NoDaemon(anyhow::Error),
    /// The daemon refuses the request.
    Refused(ErrorDetail),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::NoDaemon(error) => Self { code: EXIT_NO_DAEMON, error },
            ClientError::Refused(ErrorDetail { code, message, hint }) => Self {
                code: if code == UNACKNOWLEDGED { EXIT_PENDING } else { EXIT_REFUSED },
                error: if hint.is_empty() { anyhow!(message) } else { anyhow!("{message}; {hint}") },
            },
        }
    }
}

/// A client of one daemon. It opens a connection for each request.
pub struct ApiClient {
    runtime: Runtime,
    target: ApiTarget,
    /// The prefix of all request paths; empty unless the requests are for the federation.
    path_prefix: &'static str,
}

#[derive(Clone)]
enum ApiTarget {
    Socket(PathBuf),
    Tcp(Arc<TcpTarget>),
}

impl fmt::Display for ApiTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "{}", path.display()),
            Self::Tcp(tcp) => write!(f, "{tcp}"),
        }
    }
}

impl ApiClient {
    /// Returns a client for the daemon that the command line names.
    pub fn from_args(args: &ClientArgs) -> ClientResult<Self> {
        let target = match &args.api {
            Some(url) => TcpTarget::new(url, args).map(|target| ApiTarget::Tcp(Arc::new(target))),
            None => paths::find_socket(&args.state, args.id.as_deref()).map(ApiTarget::Socket),
        };
        Self::new(target.map_err(ClientError::NoDaemon)?, if args.global { FEDERATION_PREFIX } else { "" })
    }

    /// Returns a client for the daemon that uses this state directory.
    pub fn from_state_dir(state: &StateArgs, server: Option<&str>) -> ClientResult<Self> {
        Self::new(ApiTarget::Socket(paths::find_socket(state, server).map_err(ClientError::NoDaemon)?), "")
    }

    fn new(target: ApiTarget, path_prefix: &'static str) -> ClientResult<Self> {
        let runtime = crate::shared::runtime().map_err(|error| ClientError::NoDaemon(error.into()))?;
        Ok(Self { runtime, target, path_prefix })
    }

    /// Sends a GET request and returns the body as text.
    pub fn get_text(&self, path: &str) -> ClientResult<String> {
        self.request_text(Method::GET, path, None, REQUEST_TIMEOUT)
    }

    /// Sends a GET request and parses the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> ClientResult<T> {
        parse_response(&self.get_text(path)?)
    }

    /// Sends a request and parses the JSON response.
    pub fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        limit: Duration,
    ) -> ClientResult<T> {
        parse_response(&self.request_text(method, path, body, limit)?)
    }

    /// Sends a command and returns the daemon's description of the result.
    pub fn post(&self, path: &str) -> ClientResult<String> {
        self.send(Method::POST, path, None, REQUEST_TIMEOUT).map(|CommandResponse { done }| done)
    }

    /// Subscribes to the status. The channel gets the current status and every later one. If the
    /// daemon closes the stream, the reason comes as an event of another kind. The channel closes
    /// when the daemon stops.
    pub fn watch_status(&self) -> ClientResult<EventInbox> {
        // The thread needs a client of its own.
        let client = Self::new(self.target.clone(), self.path_prefix)?;
        let is_federation = !self.path_prefix.is_empty();
        if is_federation {
            return client.poll_status();
        }

        let stream = client.stream("/v1/status/watch")?;
        let (events, receiver) = channel();
        std::thread::spawn(move || {
            for event in stream {
                if events.send(event).is_err() {
                    return;
                }
            }
        });
        Ok(receiver)
    }

    /// Like [`Self::watch_status`], by polling: the API of a federation has no streams.
    fn poll_status(self) -> ClientResult<EventInbox> {
        let (events, receiver) = channel();
        let mut data = self.get_text("/v1/status")?;
        std::thread::spawn(move || {
            while events.send(ServerSentEvent { kind: String::new(), data }).is_ok() {
                std::thread::sleep(STATUS_POLL_INTERVAL);
                let Ok(text) = self.get_text("/v1/status") else { return };
                data = text;
            }
        });
        Ok(receiver)
    }

    /// Opens the stream of server-sent events at a path. It ends with the daemon.
    pub fn stream(self, path: &str) -> ClientResult<SseStream> {
        let response = self.block_on(REQUEST_TIMEOUT, self.send_request(Method::GET, path, None))?;
        if !response.status().is_success() {
            return Err(self.runtime.block_on(error_from_response(response)));
        }
        Ok(SseStream::new(self, response.into_body()))
    }

    /// Sends a request and returns the answer as text.
    pub fn request_text(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        limit: Duration,
    ) -> ClientResult<String> {
        self.block_on(limit, self.exchange(method, path, body))
    }

    /// Sends a change that may wait for slow hooks. There is no time limit, as long as the daemon
    /// answers other requests.
    pub fn post_patiently(&self, path: &str, body: Option<&Value>) -> ClientResult<CommandResponse> {
        let daemon_hangs = async {
            loop {
                tokio::time::sleep(REQUEST_TIMEOUT).await;
                // A refusal is an answer too.
                let ping = async { Ok(self.send_request(Method::GET, "/healthz", None).await) };
                if let Err(error) = with_timeout(REQUEST_TIMEOUT, ping).await {
                    return self.no_response_error(error);
                }
            }
        };

        self.runtime.block_on(async {
            tokio::select! {
                text = self.exchange(Method::POST, path, body) => parse_response(&text?),
                error = daemon_hangs => Err(error),
            }
        })
    }

    async fn exchange(&self, method: Method, path: &str, body: Option<&Value>) -> ClientResult<String> {
        let response = self.send_request(method, path, body).await?;
        if !response.status().is_success() {
            return Err(error_from_response(response).await);
        }
        read_text(response).await.map_err(|error| self.no_response_error(error))
    }

    /// Runs an exchange with the daemon, which must end within `limit`.
    fn block_on<T>(&self, limit: Duration, task: impl Future<Output = ClientResult<T>>) -> ClientResult<T> {
        let answer = self.runtime.block_on(with_timeout(limit, async { Ok(task.await) }));
        answer.map_err(|error| self.no_response_error(error))?
    }

    fn no_response_error(&self, error: anyhow::Error) -> ClientError {
        ClientError::NoDaemon(error.context(format!("the daemon at {} does not answer", self.target)))
    }

    /// Sends a request and waits for the head of the response.
    async fn send_request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> ClientResult<Response<ResponseBody>> {
        let connection = self.connect().await.map_err(ClientError::NoDaemon)?;

        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.path_prefix));
        request = match &self.target {
            ApiTarget::Socket(_) => request.header(HOST, "localhost"),
            ApiTarget::Tcp(tcp) => {
                if let Some(token) = &tcp.token {
                    request = request.header(AUTHORIZATION, token);
                }
                request.header(HOST, &tcp.authority)
            }
        };
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }

        let bytes = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let request = request.body(Full::new(bytes)).map_err(|error| self.no_response_error(error.into()))?;
        http_exchange(connection, request).await.map_err(|error| self.no_response_error(error.into()))
    }

    async fn connect(&self) -> Result<Box<dyn Connection>> {
        match &self.target {
            ApiTarget::Socket(path) => {
                let stream = UnixStream::connect(path).await.with_context(|| no_socket_message(path))?;
                Ok(Box::new(stream))
            }
            ApiTarget::Tcp(tcp) => tcp.connect().await,
        }
    }
}

async fn read_text(response: Response<ResponseBody>) -> Result<String> {
    let body = response.into_body().collect().await.context("the response was truncated")?.to_bytes();
    String::from_utf8(body.to_vec()).context("the response is not valid UTF-8")
}

fn no_socket_message(path: &Path) -> String {
    let help = match path.try_exists() {
        Ok(true) => "the daemon has stopped, or you lack permission to connect",
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            "run this as root, or as the daemon's user"
        }
        Ok(false) | Err(_) => {
            "start the daemon with `flip --config FILE`, or specify the socket with --socket"
        }
    };
    format!("no daemon at {} ({help})", path.display())
}

async fn with_timeout<T>(limit: Duration, task: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, task).await.unwrap_or_else(|_| Err(anyhow!("timed out after {limit:?}")))
}

/// Returns the daemon's reason for a refusal.
async fn error_from_response(response: Response<ResponseBody>) -> ClientError {
    let status = response.status();
    let body = match response.into_body().collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return ClientError::NoDaemon(anyhow!(error).context("the response was truncated")),
    };
    match serde_json::from_slice::<ErrorBody>(&body) {
        Ok(ErrorBody { error }) => ClientError::Refused(error),
        // This answer is not from flip: another program listens there.
        Err(_) => ClientError::NoDaemon(anyhow!("unexpected HTTP status {status}: not a flip daemon")),
    }
}

/// Waits for the next status of [`ApiClient::watch_status`], as JSON; none if `limit` passes first.
/// `if_closed` is the error message for a stream that has ended. The daemon's reason is added.
pub fn next_status(inbox: &EventInbox, limit: Duration, if_closed: &str) -> ClientResult<Option<String>> {
    match inbox.recv_timeout(limit) {
        Ok(event) if event.kind == "error" => {
            let ErrorBody { error } = parse_response(&event.data)?;
            Err(ClientError::NoDaemon(anyhow!("{if_closed}: {}", error.message)))
        }
        Err(RecvTimeoutError::Disconnected) => Err(ClientError::NoDaemon(anyhow!("{if_closed}"))),
        Ok(event) if event.kind.is_empty() => Ok(Some(event.data)),
        Ok(_) | Err(RecvTimeoutError::Timeout) => Ok(None),
    }
}

/// Parses a response. An error means that the daemon runs another version.
pub fn parse_response<T: DeserializeOwned>(text: &str) -> ClientResult<T> {
    serde_json::from_str(text)
        .context("the daemon is running a different version of flip")
        .map_err(ClientError::NoDaemon)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use rustls::pki_types::PrivateKeyDer;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        ask: ClientArgs,
    }

    #[test]
    fn a_server_may_have_the_certificate_that_is_trusted() {
        // Like a certificate of `openssl req -x509`, it is also a CA certificate.
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let own = params.self_signed(&key).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cert.pem");
        std::fs::write(&file, own.pem()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider);
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![own.der().clone()], key).unwrap());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let connection = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
                let mut stream = rustls::StreamOwned::new(connection, stream.unwrap());
                // A client that refuses the certificate sends nothing.
                if io::Read::read(&mut stream, &mut [0; 4096]).is_ok() {
                    let _gone =
                        io::Write::write_all(&mut stream, b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}");
                }
            }
        });
        let ask = |ca: &[&str]| {
            let line = Line::try_parse_from([&["flip", "--api", &url], ca].concat()).unwrap();
            ApiClient::from_args(&line.ask)?.get_text("/v1/status")
        };
        assert_eq!(ask(&["--ca", file.to_str().unwrap()]).unwrap(), "{}");
        let other = dir.path().join("other.pem");
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(&other, params.self_signed(&key).unwrap().pem()).unwrap();
        let Err(ClientError::NoDaemon(refused)) = ask(&["--ca", other.to_str().unwrap()]) else { panic!() };
        assert!(format!("{refused:#}").contains("the certificate is self-signed"), "{refused:#}");
    }
}
