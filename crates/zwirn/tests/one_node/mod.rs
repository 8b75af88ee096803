//! One real node on loopback, and raw clients for it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const ZWIRN: &str = env!("CARGO_BIN_EXE_zwirn");

pub struct Node {
    child: Child,
    port: u16,
    http_port: u16,
}

impl Node {
    /// The node may open `files_max` files.
    pub fn start(name: &str, files_max: u32, settings: &str) -> Node {
        // Another test must not pick a port before this node has bound it.
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        let free = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [port, controller, http_port] = free.map(|socket| socket.local_addr().unwrap().port());
        let file = dir.join("server.properties").display().to_string();
        let text = format!(
            "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@127.0.0.1:{controller}\n\
             listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\ncontroller.listener.names=CONTROLLER\n\
             log.dirs={}/logs\nzwirn.http.listen=127.0.0.1:{http_port}\noffsets.topic.replication.factor=1\n\
             offsets.topic.num.partitions=1\ngroup.initial.rebalance.delay.ms=0\nzwirn.memory.max.bytes=1073741824\n{settings}",
            dir.display()
        );
        std::fs::write(&file, text).unwrap();
        run(&["storage", "format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", &file], b"");
        let script = format!("ulimit -n {files_max} && exec \"$0\" server \"$1\" 2>&1");
        let mut child = Command::new("sh").args(["-c", &script, ZWIRN, &file]).stdout(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let node = Node { child, port, http_port };
        assert!(log.any(|line| line.contains("Kafka Server started")));
        std::thread::spawn(move || log.count());
        node
    }

    /// Returns the tool's output. `line` has its arguments, separated by single spaces.
    pub fn tool(&self, line: &str, input: &[u8]) -> String {
        let line = line.replacen(' ', &format!(" --bootstrap-server {} ", self.address()), 1);
        run(&line.split(' ').collect::<Vec<_>>(), input)
    }

    /// The most memory that the process has had, without the pages of its program.
    #[cfg(target_os = "linux")]
    pub fn peak_mib(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let kib = |name: &str| status.split(name).nth(1).unwrap().split_whitespace().next().unwrap().parse::<usize>();
        (kib("VmHWM:").unwrap() - kib("RssFile:").unwrap()) >> 10
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the status, and the connection with the rest of the response.
    pub fn begin_get(&self, path: &str) -> (u16, TcpStream) {
        self.begin_get_with(path, "")
    }

    /// Each of the `headers` ends with its line break.
    pub fn begin_get_with(&self, path: &str, headers: &str) -> (u16, TcpStream) {
        let (mut socket, mut start) = (connect(self.http_port), [0; 12]);
        socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n").as_bytes()).unwrap();
        socket.read_exact(&mut start).unwrap();
        (String::from_utf8_lossy(&start[9..]).parse().unwrap(), socket)
    }

    pub fn get(&self, path: &str) -> (u16, String) {
        let ((status, mut socket), mut rest) = (self.begin_get(path), String::new());
        socket.read_to_string(&mut rest).unwrap();
        (status, rest)
    }

    /// Sends ApiVersions as the link of a node does, and returns the connection if the broker answers.
    pub fn greet(&self, client_id: &str) -> Option<TcpStream> {
        let header = [0, 18, 0, 3, 255, 255, 255, 255, 0, client_id.len() as u8];
        self.call(&[&header, client_id.as_bytes(), b"\0\x06zwirn\x021\0"].concat())
    }

    pub fn connect(&self) -> TcpStream {
        connect(self.port)
    }

    /// Sends a request on a new connection, and returns that if the broker answers.
    pub fn call(&self, request: &[u8]) -> Option<TcpStream> {
        let mut socket = connect(self.port);
        socket.write_all(&[&(request.len() as u32).to_be_bytes(), request].concat()).ok()?;
        socket.read_exact(&mut [0; 4]).ok().map(|()| socket)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn connect(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket
}

fn run(args: &[&str], input: &[u8]) -> String {
    let mut command = Command::new(ZWIRN);
    let mut child =
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}
