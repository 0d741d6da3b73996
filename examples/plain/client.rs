//! Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//!
//!     cargo run write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
//!
//! The crate `zeromq` has no CURVE. If the cluster has keys, connect to `zbroker plain --key FILE` on this machine.
use tokio::time::{sleep, timeout, Duration};
use zeromq::{prelude::*, ReqSocket, ZmqMessage};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Client {
    servers: Vec<String>,
    socket: Option<ReqSocket>,
}

impl Client {
    /// Repeats a request until a node answers. Returns the ticket or cursor, followed by the results.
    async fn ask(&mut self, request: &[&str]) -> Result<Vec<String>> {
        loop {
            let reason = match timeout(Duration::from_secs(3), self.exchange(request)).await {
                Ok(Ok(mut reply)) => match reply[0].as_str() {
                    "ok" => return Ok(reply.split_off(1)),
                    "error" => return Err(reply.remove(2).into()),
                    "warning" => {
                        eprintln!("{}", reply[3]);
                        return Ok(vec![reply.remove(1)]);
                    }
                    _ => reply.remove(2),
                },
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no answer".into(),
            };
            eprintln!("{}: {reason}; trying again", self.servers[0]);
            self.socket = None;
            self.servers.rotate_left(1);
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn exchange(&mut self, request: &[&str]) -> Result<Vec<String>> {
        let is_connected = self.socket.is_some();
        let socket = self.socket.get_or_insert_with(ReqSocket::new);
        if !is_connected {
            socket.connect(&format!("tcp://{}", self.servers[0])).await?;
        }
        let mut message = ZmqMessage::from(request[0]);
        for frame in &request[1..] {
            message.push_back(frame.to_string().into());
        }
        socket.send(message).await?;
        let reply = socket.recv().await?;
        Ok(reply.iter().map(|frame| String::from_utf8_lossy(frame).into()).collect())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let [_, mode @ ("write" | "read"), servers, topic, ref options @ ..] = args[..] else {
        return Err("usage: client write|read SERVERS TOPIC [OPTION...]".into());
    };
    let mut client = Client { servers: servers.split(',').map(String::from).collect(), socket: None };
    if mode == "write" {
        let mut ticket = client.ask(&["ticket", topic]).await?.remove(0);
        for line in std::io::stdin().lines() {
            let line = line?;
            let (key, value) = line.split_once(' ').unwrap_or((&line, ""));
            ticket = client.ask(&["produce", &ticket, key, value]).await?.remove(0);
        }
        return Ok(());
    }
    let mut reply = client.ask(&[&["consume", topic], options].concat()).await?;
    loop {
        reply = client.ask(&["fetch", &reply[0]]).await?; // commits the previous records
        for record in reply[1..].chunks(3) {
            println!("{} {}", record[1], record[2]);
        }
    }
}
