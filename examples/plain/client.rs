//! A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//!
//!     cargo build
//!
//! SERVERS is HOST:PORT[,HOST:PORT...]. The crate `zeromq` has no CURVE. If the cluster has keys, connect to
//! `zbroker plain --key FILE` on this machine.
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, Duration, Instant};
use zeromq::{prelude::*, ReqSocket, ZmqMessage, ZmqResult};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(3);
const USAGE: &str = r#"usage: client write SERVERS TOPIC              writes lines of "KEY VALUE" exactly once
       client read SERVERS TOPIC [OPTION...]   prints records in that form
       client recent SERVERS TOPIC             prints the last ten minutes
       client add SERVERS TABLE KEY NUMBER     adds to a setting
       client work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones"#;

struct Node {
    server: String,
    connecting: Option<JoinHandle<ZmqResult<ReqSocket>>>,
    socket: Option<ReqSocket>,
    created_at: Instant,
}

/// Returns a node that connects in the background.
fn connect(server: &str) -> Node {
    let endpoint = format!("tcp://{server}");
    let connecting = tokio::spawn(async move {
        let mut socket = ReqSocket::new();
        socket.connect(&endpoint).await.map(|()| socket)
    });
    Node { server: server.into(), connecting: Some(connecting), socket: None, created_at: Instant::now() }
}

/// Returns the reply. Fails as soon as the connection ends.
async fn exchange(socket: &mut ReqSocket, request: &[&str]) -> Result<Vec<String>> {
    let mut message = ZmqMessage::from(request[0]);
    for frame in &request[1..] {
        message.push_back(frame.to_string().into());
    }
    socket.send(message).await?;
    Ok(socket.recv().await?.iter().map(|frame| String::from_utf8_lossy(frame).into()).collect())
}

/// Repeats a request until one of the `nodes` answers. Returns the token, followed by the results.
async fn ask(nodes: &mut [Node], request: &[&str]) -> Result<Vec<String>> {
    loop {
        let node = &mut nodes[0];
        if let Some(task) = node.connecting.take_if(|task| task.is_finished()) {
            node.socket = task.await?.ok();
        }
        let is_sent = node.socket.is_some();
        let reply = match &mut node.socket {
            Some(socket) => timeout(TIMEOUT, exchange(socket, request)).await.ok().and_then(Result::ok),
            None => None,
        };
        match reply.as_deref() {
            Some([status, results @ ..]) if status == "ok" => return Ok(results.to_vec()),
            Some([status, _, sentence]) if status == "error" => return Err(sentence.as_str().into()),
            Some([status, token, _, sentence, ..]) if status == "warning" => {
                eprintln!("{} {sentence}", node.server);
                return Ok(vec![token.clone()]);
            }
            Some(again) => eprintln!("{} {}", node.server, again[2]),
            None if is_sent || node.created_at.elapsed() > TIMEOUT => {
                eprintln!("{} does not answer", node.server);
                node.connecting.iter().for_each(JoinHandle::abort);
                *node = connect(&node.server);
            }
            None => {} // still connecting
        }
        nodes.rotate_left(1);
        if reply.is_some() || !is_sent {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn write_lines(nodes: &mut [Node], topic: &str) -> Result<()> {
    let mut ticket = ask(nodes, &["ticket", topic]).await?.remove(0);
    for line in std::io::stdin().lines() {
        let line = line?;
        let (key, value) = line.split_once(' ').unwrap_or((&line, ""));
        ticket = ask(nodes, &["produce", &ticket, key, value]).await?.remove(0);
    }
    Ok(())
}

async fn print_records(nodes: &mut [Node], topic: &str, options: &[&str]) -> Result<()> {
    let mut reply = ask(nodes, &[&["consume", topic], options].concat()).await?;
    while !reply[0].is_empty() {
        reply = ask(nodes, &["fetch", &reply[0]]).await?; // commits the previous records
        for record in reply[1..].chunks(3) {
            println!("{} {}", record[1], record[2]);
        }
    }
    Ok(())
}

async fn add(nodes: &mut [Node], table: &str, key: &str, number: i64) -> Result<()> {
    let mut reply = ask(nodes, &["ticket", table]).await?;
    let mut sum = String::new();
    while reply.len() == 1 {
        let found = ask(nodes, &["get", table, key]).await?; // the revision, and the value if there is one
        sum = (found.get(1).map_or(Ok(0), |value| value.parse())? + number).to_string();
        reply = ask(nodes, &["put", &reply[0], key, &found[0], &sum]).await?; // stores only if the key is unchanged
    }
    println!("{sum}");
    Ok(())
}

async fn work(nodes: &mut [Node], topic: &str, options: &[&str]) -> Result<()> {
    let mut reply = ask(nodes, &[&["consume", topic], options].concat()).await?;
    while !reply[0].is_empty() {
        reply = ask(nodes, &["fetch", &reply[0]]).await?; // finishes the previous job
        let [cursor, _, key, value] = &reply[..] else { continue };
        println!("{key} {value}");
        if value.is_empty() {
            reply = ask(nodes, &["reject", cursor, "error=the job is empty"]).await?;
        }
    }
    Ok(())
}

async fn run(args: &[&str]) -> Result<()> {
    let [_, mode, servers, topic, ref rest @ ..] = *args else { return Err(USAGE.into()) };
    let nodes = &mut servers.split(',').map(connect).collect::<Vec<_>>();
    match (mode, rest) {
        ("write", _) => write_lines(nodes, topic).await,
        ("read", _) => print_records(nodes, topic, rest).await,
        ("recent", _) => print_records(nodes, topic, &["from=-10m", "until=latest"]).await,
        ("add", [key, number]) => add(nodes, topic, key, number.parse()?).await,
        ("work", [_, ..]) => work(nodes, topic, rest).await,
        _ => Err(USAGE.into()),
    }
}

// The worker thread connects while the main thread waits for input.
#[tokio::main(worker_threads = 1)]
async fn main() {
    let args: Vec<String> = std::env::args().collect();
    if let Err(error) = run(&args.iter().map(String::as_str).collect::<Vec<_>>()).await {
        eprintln!("{error}");
        std::process::exit(1);
    }
}
