//! Baseline servers for comparison with shoal: a bare hyper server, and an nginx proxy in front of
//! a second nginx.

use std::convert::Infallible;
use std::fs;
use std::process::{Command, Stdio};

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, ETAG, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use shoal_kit::http;
use shoal_kit::ports::unused_address;
use shoal_kit::process::{Process, WAIT_TIMEOUT, poll};

use super::{CannedResponse, Subject};

/// The flag that makes this executable run a minimal hyper server instead of the benchmark. Usage:
/// `--bare ETAG BODY`.
const BARE: &str = "--bare";

/// Starts a minimal hyper server with the same runtime and allocator as a node.
pub(crate) fn bare(canned: &CannedResponse) -> Subject {
    let mut server =
        Command::new(std::env::current_exe().expect("executable path should be known"));
    let process = Process::of(
        server
            .args([BARE, &canned.etag, &canned.body])
            .stdout(Stdio::piped()),
    );
    assert!(
        poll(WAIT_TIMEOUT, || !process.output().text().is_empty()),
        "the bare server did not start"
    );
    let (url, pids) = (
        format!("http://{}/", process.output().text()),
        vec![process.id()],
    );
    Subject::new("bare hyper GET", "GET", url, pids).with_processes(vec![process])
}

/// If this process was started as the bare server, returns the response that it should serve.
pub(crate) fn bare_response_from_args() -> Option<CannedResponse> {
    let mut arguments = std::env::args().skip(1);
    (arguments.next()? == BARE).then_some(())?;
    Some(CannedResponse {
        etag: arguments.next()?,
        body: arguments.next()?,
    })
}

#[tokio::main]
pub(crate) async fn serve_bare(canned: CannedResponse) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port should be free");
    println!(
        "{}",
        listener
            .local_addr()
            .expect("bound socket should have an address")
    );
    let (etag, body) = (
        HeaderValue::from_str(&canned.etag).expect("ETag should be a valid header value"),
        Bytes::from(canned.body),
    );
    loop {
        let (stream, _) = listener.accept().await.expect("accept should succeed");
        stream.set_nodelay(true).expect("socket should be open");
        let (etag, body) = (etag.clone(), body.clone());
        tokio::spawn(async move {
            let service = service_fn(|_: Request<hyper::body::Incoming>| {
                let mut response = Response::new(Full::new(body.clone()));
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                response.headers_mut().insert(ETAG, etag.clone());
                async { Ok::<_, Infallible>(response) }
            });
            // Ignore client disconnects.
            let _ = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

/// Starts two nginx servers: an origin, and a proxy that reaches it over keep-alive connections.
/// Returns `None` if nginx is not installed.
///
/// Both run in single-process mode, because killing a master process would leave its workers
/// running.
pub(crate) fn nginx_pair(canned: &CannedResponse) -> Option<Subject> {
    Command::new("nginx")
        .arg("-v")
        .stderr(Stdio::null())
        .status()
        .ok()?;
    let (origin, proxy) = (unused_address(), unused_address());
    let fixed = format!(
        "server {{ listen {origin}; default_type application/json; \
         location / {{ add_header ETag '{}'; return 200 '{}'; }} }}",
        canned.etag, canned.body
    );
    let forwarding = format!(
        "upstream origin {{ server {origin}; keepalive 64; keepalive_requests 1000000000; }} \
         server {{ listen {proxy}; location / {{ proxy_pass http://origin; proxy_http_version 1.1; \
         proxy_set_header Connection ''; }} }}"
    );
    let processes = vec![nginx("origin", &fixed), nginx("proxy", &forwarding)];
    let responds =
        || http::request(proxy, "GET", "/", &[], b"").is_ok_and(|got| got.text() == canned.body);
    assert!(
        poll(WAIT_TIMEOUT, responds),
        "the nginx proxy did not respond"
    );
    let pids = processes.iter().map(Process::id).collect();
    Some(
        Subject::new(
            "nginx to nginx GET",
            "GET",
            format!("http://{proxy}/"),
            pids,
        )
        .with_processes(processes),
    )
}

fn nginx(name: &str, server: &str) -> Process {
    let home = std::env::temp_dir().join(name);
    fs::create_dir_all(&home).expect("nginx directory should be creatable");
    let file = home.join("nginx.conf");
    let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind}; "))
        .into_iter()
        .collect();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr crit; \
         events {{ worker_connections 1024; }} \
         http {{ access_log off; keepalive_requests 1000000000; {temporary}{server} }}\n"
    );
    fs::write(&file, config).expect("nginx.conf should be writable");
    Process::of(
        Command::new("nginx")
            .arg("-p")
            .arg(&home)
            .arg("-c")
            .arg(&file),
    )
}
