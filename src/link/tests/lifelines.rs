//! What the kernel does to a lifeline. The dialer is a child process, which obeys one order per line.

use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStderr, Command, Stdio};

use bytes::BytesMut;
use shoal_security::Stream;
use tokio::sync::mpsc;

use super::authentication::{identity, keyring, reply};
use super::*;

const CHILD: &str = "SHOAL_TEST_LIFELINE_TO";
/// More than the kernel buffers for a receiver that does not read, after a few of them.
const LARGE_BYTES: usize = 1 << 20;

/// A number, and any padding.
type Note = (u32, Vec<u8>);

struct Dialer {
    process: Child,
    answers: Lines<BufReader<ChildStderr>>,
}

/// The receiving end, before it reads anything.
struct Receiver {
    stream: Stream,
    buffered: BytesMut,
    ciphers: Ciphers,
}

fn config_of(name: &str, port: u16) -> LinkConfig {
    LinkConfig {
        me: identity(name, port),
        ..keyring(1).1
    }
}

/// Not a test, but the dialer's `main`.
#[tokio::test]
#[ignore = "the other tests start it"]
async fn dialer() {
    let Ok(address) = std::env::var(CHILD) else {
        return;
    };
    let address: SocketAddr = address.parse().unwrap();
    let lifeline = Lifeline::connect(address.into(), &config_of("dialer", 1)).await;
    let mut lifeline = Some(lifeline.unwrap());

    let (sender, mut orders) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .try_for_each(|line| sender.send(line.unwrap()))
    });
    let mut written = 0;
    loop {
        let maintain = async { lifeline.as_ref()?.maintain().await.into() };
        let order = tokio::select! {
            order = orders.recv() => order,
            Some::<std::io::Error>(_) = maintain => orders.recv().await,
        };
        match order.as_deref() {
            None => return,
            Some("drop") => lifeline = None,
            Some("reset") => lifeline.as_ref().unwrap().reset(),
            Some(bytes) => {
                written += 1;
                let note: Note = (written, vec![7; bytes.parse().unwrap()]);
                lifeline.as_ref().unwrap().write(&note);
            }
        }
        eprintln!("done");
    }
}

impl Dialer {
    fn start(address: SocketAddr) -> Dialer {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "tests::lifelines::dialer",
                "--ignored",
                "--nocapture",
            ])
            .env(CHILD, address.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stderr.take().unwrap()).lines();
        Dialer { process, answers }
    }

    fn order(&mut self, order: impl std::fmt::Display) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{order}").unwrap();
        assert_eq!(self.answers.next().unwrap().unwrap(), "done");
    }

    fn signal(&self, name: &str) {
        let command = format!("kill -{name} {}", self.process.id());
        assert!(
            Command::new("sh")
                .args(["-c", &command])
                .status()
                .unwrap()
                .success()
        );
    }
}

/// Kills the process.
impl Drop for Dialer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Receiver {
    async fn accept(listener: &TcpListener) -> Receiver {
        let (mut stream, _) = listener.accept().await.unwrap();
        let request = read_upgrade_request(&mut stream).await;
        assert_eq!(upgrade::header(&request, Lane::HEADER), Some(LIFELINE));
        let (responder, response) = reply(&config_of("receiver", 2), &request).unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();

        let mut buffered = BytesMut::new();
        let accepted = responder.authenticate(&mut stream, &mut buffered).await;
        Receiver {
            stream: Stream::Plain(stream),
            buffered,
            ciphers: accepted.unwrap().ciphers,
        }
    }

    async fn watch(self, mut receive: impl FnMut(u32)) -> Result<(), NoProof> {
        let receive = |(number, _): Note| receive(number);
        watch_lifeline(self.stream, self.buffered, self.ciphers, &config(), receive).await
    }

    /// Returns the number of the last note if the lifeline proves a death.
    async fn proof(self) -> Result<u32, NoProof> {
        let mut last = 0;
        self.watch(|number| last = number).await.map(|()| last)
    }
}

async fn connect() -> (Dialer, Receiver) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialer = Dialer::start(listener.local_addr().unwrap());
    (dialer, Receiver::accept(&listener).await)
}

#[tokio::test]
async fn kill_is_proven_after_the_last_message() {
    let (mut dialer, receiver) = connect().await;
    dialer.order(10);
    dialer.order(8000);
    drop(dialer);
    assert_eq!(receiver.proof().await.unwrap(), 2);
}

#[tokio::test]
async fn pause_does_not_end_a_lifeline() {
    let (mut dialer, receiver) = connect().await;
    let proof = tokio::spawn(receiver.proof());
    dialer.order(10);
    dialer.signal("STOP");
    sleep(Duration::from_millis(200)).await;
    assert!(!proof.is_finished());

    dialer.signal("CONT");
    dialer.order(10);
    drop(dialer);
    assert_eq!(proof.await.unwrap().unwrap(), 2);
}

#[tokio::test]
async fn dropped_lifeline_proves_nothing() {
    let (mut dialer, receiver) = connect().await;
    dialer.order(10);
    dialer.order("drop");
    assert!(matches!(receiver.proof().await, Err(NoProof::Broken(_))));
}

#[tokio::test]
async fn kill_after_a_reset_proves_nothing() {
    let (mut dialer, receiver) = connect().await;
    for order in ["10", "reset", "10"] {
        dialer.order(order);
    }
    drop(dialer);
    assert!(matches!(receiver.proof().await, Err(NoProof::Broken(_))));
}

#[tokio::test]
async fn reset_that_an_earlier_read_has_reported_proves_nothing() {
    let (mut dialer, mut receiver) = connect().await;
    dialer.order(10);
    dialer.order("drop");
    while receiver
        .stream
        .read_buf(&mut receiver.buffered)
        .await
        .is_ok()
    {}
    assert_eq!(receiver.stream.read(&mut [0]).await.unwrap(), 0);
    assert!(matches!(receiver.proof().await, Err(NoProof::Broken(_))));
}

#[tokio::test]
async fn kill_proves_nothing_while_the_kernel_lacks_a_message() {
    let (mut dialer, receiver) = connect().await;
    for _ in 0..8 {
        dialer.order(LARGE_BYTES);
    }
    drop(dialer);
    assert!(matches!(receiver.proof().await, Err(NoProof::Broken(_))));
}

#[tokio::test]
async fn lifeline_proves_a_kill_again_once_it_has_caught_up() {
    let (mut dialer, receiver) = connect().await;
    for _ in 0..8 {
        dialer.order(LARGE_BYTES);
    }
    let (sender, mut numbers) = mpsc::unbounded_channel();
    let watch = tokio::spawn(receiver.watch(move |number| sender.send(number).unwrap()));
    while numbers.recv().await != Some(8) {}

    dialer.order(10);
    drop(dialer);
    watch.await.unwrap().unwrap();
    assert_eq!(numbers.recv().await, Some(9));
}

#[tokio::test]
async fn proxy_yields_no_proof() {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _dialer = Dialer::start(proxy.local_addr().unwrap());

    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut near, _) = proxy.accept().await.unwrap();
        let mut far = TcpStream::connect(address).await.unwrap();
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });
    let ended = Receiver::accept(&listener).await.proof().await;
    assert!(
        matches!(ended, Err(NoProof::Translated { .. })),
        "{ended:?}"
    );
}
