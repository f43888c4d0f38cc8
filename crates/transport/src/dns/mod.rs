//! Looks up SRV records, which list the hosts and ports of a service.
//!
//! The system resolver has no API for SRV records, so this module queries name servers directly: either those
//! in `/etc/resolv.conf` or configured ones, such as a local agent. Search domains are not applied. The
//! system resolver resolves the host names in the records as usual.
//!
//! etcd uses these names for a cluster in `example.com`. If several clusters share a domain, `-NAME` follows
//! the service:
//!
//! ```text
//! _etcd-server-ssl._tcp.example.com   _etcd-server._tcp.example.com   members, with and without TLS
//! _etcd-client-ssl._tcp.example.com   _etcd-client._tcp.example.com   the same for clients
//! ```
//!
//! Results are not cached, as they are needed only at startup.

mod response;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

pub use self::response::SrvTarget;
use self::response::{DnsAnswer, parse_response};

/// The DNS port.
const PORT: u16 = 53;
/// How long a name server may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of attempts per name server, as datagrams can be lost.
const ROUNDS: usize = 2;
/// The file with the system's name servers.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Why a lookup failed.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The name is not valid.
    #[error("{0:?} is not a valid domain name")]
    Name(String),
    /// No name server gave a valid response.
    #[error("cannot look up {name}: {server}: {cause}")]
    NoAnswer {
        /// The name that was looked up.
        name: String,
        /// The last name server that was tried.
        server: SocketAddr,
        /// The error from that server.
        cause: String,
    },
}

/// Queries name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
}

impl Resolver {
    /// Uses the given name servers, or those of the system if there are none.
    pub fn new(servers: &[SocketAddr]) -> Resolver {
        let servers = match servers {
            [] => system_name_servers(&std::fs::read_to_string(RESOLV_CONF).unwrap_or_default()),
            given => given.to_vec(),
        };
        Resolver { servers }
    }

    /// Returns the URLs of one of etcd's services in the order in which to try them, TLS URLs first. Any
    /// failed lookup is an error, as an incomplete result could be mistaken for the whole cluster.
    pub async fn urls(&self, service: &str, name: &str, domain: &str) -> Result<Vec<String>, DnsError> {
        let suffix = match name {
            "" => String::new(),
            name => format!("-{name}"),
        };
        let mut urls = Vec::new();
        for (scheme, service) in [("https", format!("{service}-ssl")), ("http", service.to_string())] {
            let records = self
                .lookup_srv(&format!("_{service}{suffix}._tcp.{domain}"))
                .await?;
            urls.extend(records.iter().map(|record| record.url(scheme)));
        }
        Ok(urls)
    }

    /// The records of a name. Empty if the name does not exist.
    pub async fn lookup_srv(&self, name: &str) -> Result<Vec<SrvTarget>, DnsError> {
        let id = rand::random();
        let request = build_query(id, name)?;
        let mut failed = None;
        for _ in 0..ROUNDS {
            for server in &self.servers {
                match query(*server, &request, id).await {
                    Ok(records) => return Ok(records),
                    Err(cause) => failed = Some((*server, cause)),
                }
            }
        }
        let (server, cause) =
            failed.unwrap_or_else(|| (unspecified(), io::Error::other("no name server is configured")));
        Err(DnsError::NoAnswer {
            name: name.to_string(),
            server,
            cause: cause.to_string(),
        })
    }
}

impl SrvTarget {
    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}:{}", self.host, self.port)
    }
}

fn unspecified() -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, PORT).into()
}

/// Parses the name servers in a `resolv.conf`. Defaults to localhost, like the system resolver.
fn system_name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let address = |line: &str| -> Option<SocketAddr> {
        let mut words = line.split_whitespace();
        let address = words
            .next()
            .filter(|word| *word == "nameserver")
            .and(words.next())?;
        let address: IpAddr = address.split('%').next()?.parse().ok()?;
        Some((address, PORT).into())
    };
    let servers: Vec<SocketAddr> = resolv_conf.lines().filter_map(address).collect();
    if servers.is_empty() {
        vec![(Ipv4Addr::LOCALHOST, PORT).into()]
    } else {
        servers
    }
}

fn build_query(id: u16, name: &str) -> Result<Vec<u8>, DnsError> {
    let invalid = |_| DnsError::Name(name.to_string());
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(
        Name::new(name.trim_end_matches('.')).map_err(invalid)?,
        TYPE::SRV.into(),
        CLASS::IN.into(),
        false,
    ));
    packet.build_bytes_vec().map_err(invalid)
}

/// Queries over UDP, and retries over TCP if the response is truncated.
async fn query(server: SocketAddr, request: &[u8], id: u16) -> io::Result<Vec<SrvTarget>> {
    let timed_out = |_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response within {RESPONSE_TIMEOUT:?}"),
        )
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, query_udp(server, request, id)).await;
    if let DnsAnswer::Records(records) = response.map_err(timed_out)?? {
        return Ok(records);
    }
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, query_tcp(server, request, id)).await;
    match response.map_err(timed_out)?? {
        DnsAnswer::Records(records) => Ok(records),
        DnsAnswer::Truncated => Err(io::Error::other("the response is truncated")),
    }
}

async fn query_udp(server: SocketAddr, request: &[u8], id: u16) -> io::Result<DnsAnswer> {
    let local: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((local, 0)).await?;
    // Connecting filters out datagrams from other senders.
    socket.connect(server).await?;
    socket.send(request).await?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // Ignore responses to other queries: they are late or forged.
        if let Some(response) = parse_response(&buffer[..length], id)? {
            return Ok(response);
        }
    }
}

async fn query_tcp(server: SocketAddr, request: &[u8], id: u16) -> io::Result<DnsAnswer> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(request.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], request].concat())
        .await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    parse_response(&response, id)?.ok_or_else(|| io::Error::other("its response does not match the query"))
}

/// Reads a list of name servers, comma-separated, with or without ports.
pub fn parse_servers(text: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let server = |server: &str| {
        let with_port = server.parse::<SocketAddr>();
        with_port
            .or_else(|_| server.parse::<IpAddr>().map(|address| (address, PORT).into()))
            .with_context(|| {
                format!("{server:?} is not a valid address; expected one such as 10.0.0.2 or 127.0.0.1:8600")
            })
    };
    let servers = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    servers.map(server).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use simple_dns::RCODE;
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::RData;
    use simple_dns::rdata::SRV;
    use tokio::net::TcpListener;

    use super::*;

    /// Records of one name, each with priority, weight, port and host.
    type Records = &'static [(u16, u16, u16, &'static str)];

    fn response_to(request: &[u8], records: Records, truncate: bool) -> Vec<u8> {
        let mut packet = Packet::parse(request).unwrap().into_reply();
        let name = packet.questions[0].qname.clone();
        match (name.to_string().as_str(), truncate) {
            (_, true) => packet.set_flags(PacketFlag::TRUNCATION),
            ("_etcd-server._tcp.example.com", _) => {
                for (priority, weight, port, host) in records {
                    let srv = SRV {
                        priority: *priority,
                        weight: *weight,
                        port: *port,
                        target: Name::new_unchecked(host),
                    };
                    let record = ResourceRecord::new(name.clone(), CLASS::IN, 60, RData::SRV(srv));
                    packet.answers.push(record);
                }
            }
            ("_etcd-server-failing._tcp.example.com", _) => *packet.rcode_mut() = RCODE::ServerFailure,
            _ => *packet.rcode_mut() = RCODE::NameError,
        }
        packet.build_bytes_vec_compressed().unwrap()
    }

    /// Starts a name server on loopback. If `truncate` is set, it truncates every UDP response.
    async fn name_server(records: Records, truncate: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let socket = UdpSocket::bind(address).await.unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                // Send a response with the wrong id first.
                let mut other = response_to(&buffer[..length], &[(0, 0, 1, "wrong")], false);
                other[0] ^= 0xff;
                socket.send_to(&other, from).await.unwrap();
                let response = response_to(&buffer[..length], records, truncate);
                socket.send_to(&response, from).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let length = stream.read_u16().await.unwrap();
                let mut request = vec![0; usize::from(length)];
                stream.read_exact(&mut request).await.unwrap();
                let response = response_to(&request, records, false);
                let length = u16::try_from(response.len()).unwrap();
                let message = [&length.to_be_bytes()[..], &response].concat();
                stream.write_all(&message).await.unwrap();
            }
        });
        address
    }

    const RECORDS: Records = &[
        (20, 0, 1, "c.example.com"),
        (10, 1, 2, "b.example.com"),
        (10, 9, 3, "a.example.com"),
    ];
    const URLS: [&str; 3] = [
        "http://a.example.com:3",
        "http://b.example.com:2",
        "http://c.example.com:1",
    ];

    #[test]
    async fn urls_are_sorted_even_if_the_response_is_truncated() {
        for truncate in [false, true] {
            let resolver = Resolver::new(&[name_server(RECORDS, truncate).await]);
            let urls = resolver.urls("etcd-server", "", "example.com").await.unwrap();
            assert_eq!(urls, URLS, "truncate: {truncate}");
            let none = resolver.urls("etcd-server", "blue", "example.com").await.unwrap();
            assert_eq!(none, Vec::<String>::new());
        }
    }

    #[test]
    async fn lookup_tries_next_server_and_reports_failures() {
        let closed_port = {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.local_addr().unwrap()
        };
        let resolver = Resolver::new(&[closed_port, name_server(RECORDS, false).await]);
        let urls = resolver.urls("etcd-server", "", "example.com.").await.unwrap();
        assert_eq!(urls, URLS);
        let error = resolver
            .urls("etcd-server", "failing", "example.com")
            .await
            .unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("_etcd-server") && message.contains("127.0.0.1:"),
            "{message}"
        );
        let long = "x".repeat(64) + ".com";
        let error = resolver.lookup_srv(&long).await.unwrap_err();
        assert_matches!(error, DnsError::Name(_));
    }

    #[test]
    fn responses_to_other_queries_are_ignored() {
        let sent = build_query(7, "_etcd-server._tcp.example.com").unwrap();
        assert_matches!(
            parse_response(&sent, 7),
            Ok(None),
            "accepted a query as a response"
        );
        let good = response_to(&sent, RECORDS, false);
        assert_matches!(
            parse_response(&good, 8),
            Ok(None),
            "accepted a response with another ID"
        );
        let Ok(Some(DnsAnswer::Records(records))) = parse_response(&good, 7) else {
            panic!("the response was not parsed");
        };
        assert_eq!(records.len(), 3);
        // No prefix of the response yields records.
        for length in 0..good.len() {
            assert!(
                !matches!(
                    parse_response(&good[..length], 7),
                    Ok(Some(DnsAnswer::Records(_)))
                ),
                "{length}"
            );
        }
        let unavailable = response_to(&sent, &[(0, 0, 0, "")], false);
        assert_matches!(parse_response(&unavailable, 7), Ok(Some(DnsAnswer::Records(records))) if records.is_empty());
    }

    #[test]
    fn name_servers_are_parsed_from_resolv_conf() {
        let text = "# nameserver 1.1.1.1\nsearch a b\nnameserver 10.0.0.1\nnameserver\tfe80::1%eth0 \noptions ndots:5\n";
        let servers: Vec<String> = system_name_servers(text)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(servers, ["10.0.0.1:53", "[fe80::1]:53"]);
        assert_eq!(
            system_name_servers("search a\n"),
            ["127.0.0.1:53".parse().unwrap()]
        );
    }
}
