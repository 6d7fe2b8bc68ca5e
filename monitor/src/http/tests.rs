//! Tests the routes, the access rules and the connection limits of the HTTP server.

use std::io::Read;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::*;
use crate::snapshot::Health;
use crate::test_source::TestSource;

const TOKEN: &str = "0123456789abcdef";

fn token() -> Token {
    Token(blake3::hash(TOKEN.as_bytes()))
}

fn start(source: TestSource) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || serve(listener, Collector::start(source).unwrap(), Some(token())));
    address
}

/// The server may reset a connection that it refuses, so errors only shorten the reply.
fn rest_of(mut stream: TcpStream) -> String {
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).ok();
    String::from_utf8(reply).unwrap()
}

fn send(server: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(server).unwrap();
    stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write)).ok();
    rest_of(stream)
}

fn get(server: SocketAddr, path: &str, headers: &str) -> String {
    send(server, format!("GET {path} HTTP/1.1\r\n{headers}\r\n").as_bytes())
}

#[test]
fn healthz_fails_only_if_the_mount_is_unusable() {
    for (health, code) in [
        (Health::Healthy, 200),
        (Health::Degraded, 200),
        (Health::Corrupt, 200),
        (Health::Blocked, 503),
        (Health::Failed, 503),
    ] {
        let reply = get(start(TestSource { health, ..TestSource::default() }), "/healthz", "");
        assert!(reply.starts_with(&format!("HTTP/1.1 {code}")), "{reply}");
        assert!(reply.ends_with(&format!("{}: 1 node\n", health.word())), "{reply}");
    }
}

#[test]
fn file_names_need_the_token() {
    let server = start(TestSource::default());
    for (headers, is_shown) in [
        ("Host: localhost:80\r\n", false),
        ("", false),
        ("Host: n.example\r\nAuthorization: Bearer 0123456789abcdef\r\n", true),
        ("Host: n.example\r\nAuthorization: Bearer 0123456789abcde\r\n", false),
    ] {
        let reply = get(server, "/status.json", headers);
        assert!(reply.contains(&format!("\"paths_hidden\":{}", !is_shown)), "{headers}: {reply}");
        assert_eq!(reply.contains("secret"), is_shown, "{headers}");
    }
    assert!(!get(server, "/metrics", "Host: localhost\r\n").contains("secret"));
}

#[test]
fn slow_oversized_and_excess_requests_are_refused() {
    let server = start(TestSource::default());
    assert!(send(server, b"POST / HTTP/1.1\r\nContent-Length: 999999999\r\n\r\n").starts_with("HTTP/1.1 405"));
    assert!(get(server, "/../Cargo.toml", "").starts_with("HTTP/1.1 404"));
    let oversized = get(server, "/", &format!("Cookie: {}\r\n", "x".repeat(2 * HEADER_BYTES_MAX)));
    assert!(oversized.starts_with("HTTP/1.1 431"), "{oversized}");

    let (server, began) = (start(TestSource::default()), Instant::now());
    let slow: Vec<_> = (0..CONNECTIONS_PER_HOST_MAX).map(|_| TcpStream::connect(server).unwrap()).collect();
    slow.iter().for_each(|mut stream| stream.write_all(b"GET / HT").unwrap());
    let excess = rest_of(TcpStream::connect(server).unwrap());
    assert!(excess.starts_with("HTTP/1.1 503") && excess.ends_with("\r\n\r\ntoo many connections\n"), "{excess}");
    slow.into_iter().for_each(|stream| assert_eq!(rest_of(stream), ""));
    assert!(began.elapsed() < CONNECTION_TIMEOUT);
    assert!(get(server, "/", "").starts_with("HTTP/1.1 200"));
}

#[test]
fn one_host_cannot_take_all_connections_and_all_hosts_are_limited() {
    let connections = Arc::<Connections>::default();
    let admit = |host: u8| (0..100).filter_map(|_| connections.admit([192, 0, 2, host].into())).collect::<Vec<_>>();
    let permits = [1, 2, 3, 4, 5].map(admit);
    assert_eq!(permits.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
    drop(permits);
    assert!(connections.0.lock().is_empty());
}

#[test]
fn a_flood_of_valid_and_mangled_requests_barely_reaches_the_source() {
    let source = TestSource::default();
    let queries = Arc::clone(&source.status_queries);
    let (server, began, mut rng) = (start(source), Instant::now(), test_kit::Rng::new(1));
    for _ in 0..500 {
        let mut request = b"GET /status.json HTTP/1.1\r\nHost: [::1]:80\r\nAuthorization: Bearer x\r\n\r\n".to_vec();
        for _ in 0..rng.below(3) {
            let at = rng.index(request.len());
            request[at] = rng.bytes(1)[0];
        }
        let reply = send(server, &request);
        assert!(reply.is_empty() || reply.starts_with("HTTP/1.") && !reply.starts_with("HTTP/1.1 500"), "{reply}");
    }
    assert!(get(server, "/metrics", "").contains("lunfs_health{"));
    assert!(u64::from(queries.load(Ordering::Relaxed)) <= 2 * began.elapsed().as_secs() + 2);
}
