//! Connects to a host name, even while DNS is slow or down.
//!
//! Every connection attempt starts a DNS lookup, unless one is in flight. The lookup outlives the attempt,
//! and its result is kept. The attempt dials the previous addresses concurrently with the lookup:
//!
//! | the lookup | the attempt |
//! |---|---|
//! | returns other addresses | starts over with those, as an old address may now belong to another host |
//! | returns the same addresses, fails, or is slow | uses the previous addresses |
//!
//! The addresses are raced as in RFC 8305 ("Happy Eyeballs"), starting with the last good one, so an address
//! that drops packets does not hide one that works.
//!
//! A refused connection is how members detect a crash, so it waits neither for DNS nor for other addresses.
//! If the host has moved, the next attempt finds it.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io, thread};

use futures::future::Shared;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A lookup that takes longer is slow, and no longer delays connections to the previous addresses.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// The head start of each address over the next one. RFC 8305, section 5, recommends at least this value.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);
/// How long a refusal waits for the lookup or for another address: a round trip in a local network.
const REFUSAL_GRACE: Duration = Duration::from_millis(2);
/// How long the other addresses are tried in the background after the last good one has refused.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The blocking call that resolves a name. Tests replace it.
type Resolve = dyn Fn(&str, u16) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A host name or IP address, and a port. Clones share the lookups and their results.
#[derive(Clone)]
pub(crate) struct Host {
    /// An IPv6 address is stored without brackets.
    name: String,
    port: u16,
    resolve: Arc<Resolve>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The result of the latest successful lookup.
    addresses: Vec<SocketAddr>,
    /// The address that most recently accepted a connection.
    last_good: Option<SocketAddr>,
    in_flight: Option<Lookup>,
    lookup_error: Option<String>,
}

#[derive(Clone)]
struct Lookup {
    slow_at: Instant,
    /// Completes when the result is in [`State`].
    done: Shared<oneshot::Receiver<()>>,
}

impl Host {
    pub fn new(name: &str, port: u16) -> Host {
        Host {
            name: name.to_string(),
            port,
            resolve: Arc::new(|name, port| Ok((name, port).to_socket_addrs()?.collect())),
            state: Arc::default(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    fn lookup_error(&self) -> Option<String> {
        self.state().lookup_error.clone()
    }

    pub async fn connect(&self) -> io::Result<TcpStream> {
        if let Ok(ip) = self.name.parse::<IpAddr>() {
            return TcpStream::connect((ip, self.port)).await;
        }
        let result = self.resolve_and_connect().await;
        result.map_err(|error| match self.lookup_error() {
            Some(cause) if self.state().addresses.is_empty() => io::Error::other(cause),
            Some(cause) => io::Error::new(
                error.kind(),
                format!("{error} at the last known address; {cause}"),
            ),
            None => error,
        })
    }

    async fn resolve_and_connect(&self) -> io::Result<TcpStream> {
        let previous = self.state().addresses.clone();
        let lookup = self.lookup()?;
        if previous.is_empty() {
            lookup.done.await.ok();
            return self.race().await;
        }
        let has_moved = || !is_same_set(&self.state().addresses, &previous);
        let moved = async {
            lookup.done.clone().await.ok();
            has_moved()
        };
        let attempt = async {
            let result = self.race().await;
            let deadline = match &result {
                Err(error) if is_refusal(error) => lookup.slow_at.min(Instant::now() + REFUSAL_GRACE),
                _ => lookup.slow_at,
            };
            timeout_at(deadline, lookup.done.clone()).await.ok();
            result
        };
        tokio::select! {
            true = moved => {}
            result = attempt => if !has_moved() {
                return result;
            }
        }
        self.race().await
    }

    /// Returns the lookup in flight, or starts one. It gets its own thread, because a runtime cannot shut
    /// down while a task in its blocking pool waits for a name server.
    fn lookup(&self) -> io::Result<Lookup> {
        let mut state = self.state();
        if let Some(lookup) = &state.in_flight {
            return Ok(lookup.clone());
        }
        let (finished, done) = oneshot::channel();
        let host = self.clone();
        thread::Builder::new().name("dns".to_string()).spawn(move || {
            host.store((host.resolve)(&host.name, host.port));
            finished.send(()).ok();
        })?;
        let lookup = Lookup {
            slow_at: Instant::now() + SLOW_LOOKUP,
            done: done.shared(),
        };
        Ok(state.in_flight.insert(lookup).clone())
    }

    fn store(&self, result: io::Result<Vec<SocketAddr>>) {
        let mut state = self.state();
        state.in_flight = None;
        match result {
            Ok(addresses) => {
                state.addresses = addresses;
                state.lookup_error = None;
            }
            Err(error) => {
                let error = describe_failed_lookup(&self.name, &error);
                if state.lookup_error.is_none() && !state.addresses.is_empty() {
                    tracing::warn!(%error, "fell back to the last known addresses of a host");
                }
                state.lookup_error = Some(error);
            }
        }
    }

    /// Races the known addresses, and returns the first connection.
    async fn race(&self) -> io::Result<TcpStream> {
        let (addresses, last_good) = {
            let state = self.state();
            (state.addresses.clone(), state.last_good)
        };
        let mut waiting = dial_order(addresses, last_good);
        let mut attempts = FuturesUnordered::new();
        let mut failure = io::Error::other(format!("{} has no IP address", self.name));
        loop {
            attempts.extend(waiting.pop_front().map(|address| self.clone().dial(address)));
            let finished = tokio::select! {
                finished = attempts.next() => finished,
                () = sleep(ATTEMPT_DELAY), if !waiting.is_empty() => continue,
            };
            match finished {
                None => return Err(failure),
                Some(Ok(stream)) => return Ok(stream),
                Some(Err((address, error))) if is_refusal(&error) && Some(address) == last_good => {
                    attempts.extend(waiting.into_iter().map(|address| self.clone().dial(address)));
                    return first_within_grace(attempts).await.ok_or(error);
                }
                // A refusal is more informative than "network unreachable" for the other address family.
                Some(Err(_)) if is_refusal(&failure) => {}
                Some(Err((_, error))) => failure = error,
            }
        }
    }

    async fn dial(self, address: SocketAddr) -> Dialed {
        let result = TcpStream::connect(address).await;
        let stream = result.map_err(|error| (address, error))?;
        self.state().last_good = Some(address);
        Ok(stream)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The message for an error of the system resolver, which does not name the host.
pub(crate) fn describe_failed_lookup(name: &str, error: &io::Error) -> String {
    let error = error.to_string();
    let cause = error.trim_start_matches("failed to lookup address information: ");
    format!("DNS lookup of {} failed: {cause}", name.escape_debug())
}

type Dialed = Result<TcpStream, (SocketAddr, io::Error)>;

/// Returns the first connection that opens within [`REFUSAL_GRACE`]. The attempts then continue in the
/// background, so that a more distant address can still become the last good one.
async fn first_within_grace(
    mut attempts: FuturesUnordered<impl Future<Output = Dialed> + Send + 'static>,
) -> Option<TcpStream> {
    if attempts.is_empty() {
        return None;
    }
    let search = tokio::spawn(timeout(SEARCH_TIMEOUT, async move {
        loop {
            if let Ok(stream) = attempts.next().await? {
                return Some(stream);
            }
        }
    }));
    timeout(REFUSAL_GRACE, search).await.ok()?.ok()?.ok()?
}

/// Puts the last good address first, then alternates between the address families (RFC 8305, section 4).
fn dial_order(mut addresses: Vec<SocketAddr>, last_good: Option<SocketAddr>) -> VecDeque<SocketAddr> {
    addresses.sort_by_key(|&address| Some(address) != last_good);
    for next in 1..addresses.len() {
        let was_ipv4 = addresses[next - 1].is_ipv4();
        if let Some(offset) = addresses[next..].iter().position(|a| a.is_ipv4() != was_ipv4) {
            addresses[next..=next + offset].rotate_right(1);
        }
    }
    addresses.into()
}

/// Name servers rotate their records, so the order is ignored.
fn is_same_set(a: &[SocketAddr], b: &[SocketAddr]) -> bool {
    a.iter().all(|address| b.contains(address)) && b.iter().all(|address| a.contains(address))
}

fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]:{}", self.name, self.port)
        } else {
            write!(f, "{}:{}", self.name, self.port)
        }
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl PartialEq for Host {
    fn eq(&self, other: &Host) -> bool {
        self.name == other.name && self.port == other.port
    }
}

impl Eq for Host {}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// A generous timeout for events that normally happen immediately.
    const TIMEOUT: Duration = Duration::from_secs(30);

    /// A host whose lookups block until the test sends their result.
    struct Fixture {
        host: Host,
        answers: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
    }

    impl Fixture {
        fn new() -> Fixture {
            let (answers, receiver) = mpsc::channel();
            let receiver = Mutex::new(receiver);
            let mut host = Host::new("member.test", 2380);
            host.resolve = Arc::new(move |_, _| {
                let receiver = receiver.try_lock().expect("two lookups are in flight");
                receiver.recv().map_err(io::Error::other)?
            });
            Fixture { host, answers }
        }

        /// A host that has connected to the first of `addresses`.
        async fn connected(addresses: &[SocketAddr]) -> Fixture {
            let fixture = Fixture::new();
            fixture.answer(addresses).await;
            assert_eq!(
                fixture.host.race().await.unwrap().peer_addr().unwrap(),
                addresses[0]
            );
            fixture
        }

        /// Completes the lookup in flight, or a new one.
        async fn finish_lookup(&self, result: io::Result<Vec<SocketAddr>>) {
            let lookup = self.host.lookup().unwrap();
            self.answers.send(result).unwrap();
            lookup.done.await.unwrap();
        }

        async fn answer(&self, addresses: &[SocketAddr]) {
            self.finish_lookup(Ok(addresses.to_vec())).await;
        }

        /// Starts a lookup that does not count as slow, however slowly the test runs.
        fn start_timely_lookup(&self) {
            self.host.lookup().unwrap();
            self.host.state().in_flight.as_mut().unwrap().slow_at += 2 * TIMEOUT;
        }

        async fn connect(&self) -> io::Result<SocketAddr> {
            let result = timeout(TIMEOUT, self.host.clone().connect()).await;
            result.expect("the attempt hangs")?.peer_addr()
        }
    }

    /// A bound socket, which refuses connections until it listens.
    fn refusing() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    fn listening() -> (TcpListener, SocketAddr) {
        let (socket, address) = refusing();
        (socket.listen(16).unwrap(), address)
    }

    /// A listener with a full accept queue, so the kernel drops connection requests.
    async fn silent() -> (impl Sized, SocketAddr) {
        let (socket, address) = refusing();
        let listener = socket.listen(1).unwrap();
        let mut queued = Vec::new();
        while let Ok(stream) = timeout(Duration::from_millis(50), TcpStream::connect(address)).await {
            queued.push(stream.unwrap());
        }
        ((listener, queued), address)
    }

    fn servfail() -> io::Result<Vec<SocketAddr>> {
        Err(io::Error::other("SERVFAIL"))
    }

    #[test]
    async fn lookup_outlives_its_attempts() {
        let (_listener, address) = listening();
        let fixture = Fixture::new();
        for _ in 0..2 {
            assert!(fixture.connect().now_or_never().is_none());
        }
        fixture.answer(&[address]).await;
        // The next lookup never completes.
        assert_eq!(fixture.connect().await.unwrap(), address);
    }

    #[test]
    async fn failed_lookup_names_the_host() {
        let fixture = Fixture::new();
        fixture.answers.send(servfail()).unwrap();
        let error = fixture.connect().await.unwrap_err();
        assert_eq!(error.to_string(), "DNS lookup of member.test failed: SERVFAIL");
    }

    #[test]
    async fn failed_lookup_falls_back_and_is_reported_until_one_succeeds() {
        let (_listener, address) = listening();
        let fixture = Fixture::connected(&[address]).await;
        fixture.finish_lookup(servfail()).await;
        assert_eq!(fixture.connect().await.unwrap(), address);
        assert!(fixture.host.lookup_error().unwrap().contains("SERVFAIL"));
        fixture.answer(&[address]).await;
        assert_eq!(fixture.host.lookup_error(), None);
    }

    #[test]
    async fn new_address_replaces_one_that_still_accepts() {
        let (old_listener, old) = listening();
        let (_listener, new) = listening();
        let fixture = Fixture::connected(&[old]).await;
        old_listener.accept().await.unwrap();
        fixture.start_timely_lookup();
        let answer = async {
            let _stale = old_listener.accept().await.unwrap();
            fixture.answer(&[new]).await;
        };
        assert_eq!(tokio::join!(fixture.connect(), answer).0.unwrap(), new);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the accept queue of Linux")]
    async fn new_address_interrupts_attempt_at_a_silent_one() {
        let (_silent, old) = silent().await;
        let (_listener, new) = listening();
        let fixture = Fixture::new();
        fixture.answer(&[old]).await;
        let (connected, ()) = tokio::join!(fixture.connect(), fixture.finish_lookup(Ok(vec![new])));
        assert_eq!(connected.unwrap(), new);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the accept queue of Linux")]
    async fn silent_and_refusing_addresses_do_not_hide_a_working_one() {
        let (_silent, silent) = silent().await;
        let (_socket, refusing) = refusing();
        let (_listener, working) = listening();
        let fixture = Fixture::new();
        fixture.answers.send(Ok(vec![silent, refusing, working])).unwrap();
        assert_eq!(fixture.connect().await.unwrap(), working);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the accept queue of Linux")]
    async fn refusal_waits_for_neither_lookup_nor_silent_address() {
        let (_silent, silent) = silent().await;
        let (listener, address) = listening();
        let fixture = Fixture::connected(&[address, silent]).await;
        fixture.finish_lookup(servfail()).await;
        fixture.start_timely_lookup();
        drop(listener);
        for _ in 0..2 {
            let error = fixture.connect().await.unwrap_err();
            assert!(is_refusal(&error), "{error}");
            assert!(error.to_string().contains("DNS lookup of member.test failed"));
        }
    }

    #[test]
    async fn other_address_is_found_after_the_last_good_one_refuses() {
        let (listener, first) = listening();
        let (_listener, second) = listening();
        let fixture = Fixture::connected(&[first, second]).await;
        drop(listener);
        let retry = async { while fixture.connect().await.ok() != Some(second) {} };
        timeout(TIMEOUT, retry).await.unwrap();
    }

    #[test]
    fn last_good_address_is_first_and_families_alternate() {
        let [a, b, c, d] = ["[::1]:1", "[::1]:2", "127.0.0.1:3", "127.0.0.1:4"].map(|a| a.parse().unwrap());
        assert_eq!(dial_order(vec![a, b, c, d], None), [a, c, b, d]);
        assert_eq!(dial_order(vec![a, b, c, d], Some(d)), [d, a, c, b]);
        assert_eq!(dial_order(vec![a, b], Some(d)), [a, b]);
    }
}
