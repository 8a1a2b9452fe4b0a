//! A client that asks nginx at the cluster's first addresses all the time.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use flip_tests::lab::{Lab, Who};
use flip_tests::probe::{Holders, HoldersReport};

/// The addresses with which each cluster begins.
pub const ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 0, 0, 50)), IpAddr::V4(Ipv4Addr::new(10, 0, 0, 51))];

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Added to an outage that a page names: the client's own timeout, and a machine that others use
/// too.
const OUTAGE_MARGIN: Duration = Duration::from_secs(8);

pub struct Client {
    holders: Holders,
    /// One for each address.
    threads: Vec<RequestThread>,
}

struct RequestThread {
    /// Dropping it stops the thread.
    stop: Sender<()>,
    thread: JoinHandle<Result<Vec<Request>>>,
}

struct Request {
    at: Instant,
    is_answered: bool,
}

/// The requests of a client, and the holders of its addresses meanwhile.
pub struct ClientLog {
    holders: HoldersReport,
    requests: Vec<Vec<Request>>,
}

impl Client {
    pub fn start(lab: &Lab) -> Result<Self> {
        let start_thread = |ip: IpAddr| {
            let (lab, (stop, stopped)) = (lab.clone(), mpsc::channel::<()>());
            let ask = move || {
                let mut requests = Vec::new();
                while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let is_answered = get(ip).is_ok();
                    requests.push(Request { at: Instant::now(), is_answered });
                }
                requests
            };
            RequestThread { stop, thread: thread::spawn(move || lab.enter(Who::Client, ask)) }
        };
        Ok(Self { holders: Holders::start(lab)?, threads: ADDRESSES.map(start_thread).into() })
    }

    pub fn stop(self) -> Result<ClientLog> {
        let join = |RequestThread { stop, thread }| {
            drop(stop);
            thread.join().ok().context("the client has panicked")?
        };
        let requests = self.threads.into_iter().map(join).collect::<Result<_>>()?;
        Ok(ClientLog { holders: self.holders.stop()?, requests })
    }
}

impl ClientLog {
    /// Checks that an address was on some host all the time. A move may break one connection.
    pub fn check_lossless(&self, ip: IpAddr) -> Result<()> {
        let observed = self.holders.observed();
        let gaps: Vec<_> =
            self.holders.unheld(ip, observed.from, observed.to).iter().map(|gap| gap.length()).collect();
        ensure!(gaps.is_empty(), "{ip} was on no host for {gaps:?}");

        let has_lost_two = self.of(ip).windows(2).any(|pair| !pair[0].is_answered && !pair[1].is_answered);
        ensure!(!has_lost_two, "{ip} did not answer for {:?}", self.longest_silence(ip));
        Ok(())
    }

    pub fn check_outage(&self, ip: IpAddr, promised: Duration) -> Result<()> {
        let silence = self.longest_silence(ip);
        ensure!(silence <= promised + OUTAGE_MARGIN, "{ip} did not answer for {silence:?}, not {promised:?}");
        Ok(())
    }

    /// Returns the positions of the hosts that have added an address, in order.
    pub fn arrivals(&self, ip: IpAddr) -> Vec<usize> {
        let timeline = self.holders.timeline(ip);
        timeline
            .windows(2)
            .flat_map(|pair| Vec::from_iter(pair[1].1.difference(&pair[0].1).copied()))
            .collect()
    }

    fn longest_silence(&self, ip: IpAddr) -> Duration {
        let observed = self.holders.observed();
        let answers = self.of(ip).iter().filter(|request| request.is_answered).map(|request| request.at);
        let times: Vec<_> = [observed.from].into_iter().chain(answers).chain([observed.to]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    fn of(&self, ip: IpAddr) -> &[Request] {
        let position = ADDRESSES.iter().position(|known| *known == ip);
        position.map_or(&[], |position| &self.requests[position])
    }
}

/// Returns the name of the host whose nginx answers the client at an address.
pub fn answering_host(lab: &Lab, ip: IpAddr) -> Result<String> {
    lab.enter(Who::Client, || get(ip))?.with_context(|| format!("{ip} does not answer"))
}

fn get(ip: IpAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(ip, 80), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").context("no response")?;
    Ok(body.to_owned())
}
