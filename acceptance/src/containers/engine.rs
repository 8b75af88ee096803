//! Runs an image's root directory in namespaces, without a container engine. The containers share a private network and
//! resolve each other's names. It needs root, util-linux and iproute2.

use std::fs;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::env::wait_until;
use crate::process::{Output, Running, finish, run};

/// Prepares a container and execs its command. `$1` is its directory, `$2` its name and `$3` its user.
const SETUP: &str = r#"
set -e; dir=$1; name=$2; user=$3; shift 3; root=$dir/root
mount --make-rprivate /
mount -t overlay overlay -o lowerdir="$dir/../image",upperdir="$dir/upper",workdir="$dir/work" "$root"
mount -t proc proc "$root/proc"; mount -t tmpfs tmpfs "$root/dev"; mkdir "$root/dev/shm"; mount -t tmpfs tmpfs "$root/dev/shm"
for device in null zero full random urandom tty; do touch "$root/dev/$device"; mount --bind /dev/$device "$root/dev/$device"; done
ln -s /proc/self/fd "$root/dev/fd"; ln -s /proc/self/fd/1 "$root/dev/stdout"; ln -s /proc/self/fd/2 "$root/dev/stderr"
while IFS='|' read -r source target mode; do
  if [ -d "$source" ]; then mkdir -p "$root$target"; else mkdir -p "$(dirname "$root$target")"; [ -e "$root$target" ] || : > "$root$target"; fi
  mount --bind "$source" "$root$target"
  if [ "$mode" = ro ]; then mount -o remount,bind,ro "$root$target"; fi
done < "$dir/volumes"
echo "$name" > /proc/sys/kernel/hostname
read -r go
exec chroot --userspec="$user" "$root" "$@" < /dev/null
"#;

/// The containers' network. Dropping it removes the network.
pub struct Network {
    dir: PathBuf,
    hub: Running,
    /// The lines of `/etc/hosts`.
    hosts: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Service {
    pub name: String,
    /// Further host names.
    pub aliases: Vec<String>,
    pub env: Vec<(String, String)>,
    /// The command of the first process.
    pub command: Vec<String>,
    /// The value of `--user`. Empty means root.
    pub user: String,
    /// The path on the host, the path in the container, and whether the mount is read-only.
    pub volumes: Vec<(PathBuf, String, bool)>,
    /// Each published port and its port in the container.
    pub ports: Vec<(u16, u16)>,
}

pub struct Container {
    process: Child,
    /// The id of the first process, as the host sees it.
    first: u32,
    env: Vec<(String, String)>,
    dir: PathBuf,
}

/// Whether this process may create namespaces and bridges in them.
pub fn are_possible() -> bool {
    let mut command = words("unshare", "--net --mount --pid --fork ip link add hub type bridge");
    command.stdin(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn words(program: &str, line: &str) -> Command {
    let mut command = Command::new(program);
    command.args(line.split(' '));
    command
}

impl Network {
    /// `archive`: an image as `docker save` writes it.
    pub fn new(dir: &Path, archive: &Path) -> Result<Network, String> {
        let _ = fs::remove_dir_all(dir);
        let image = dir.join("image");
        fs::create_dir_all(&image).map_err(|error| format!("{}: {error}", dir.display()))?;
        let mut unpack = Command::new("sh");
        let script = r#"layer=$(tar -xOf "$1" manifest.json | sed 's/.*"Layers":\["\([^"]*\)".*/\1/')
            tar -xOf "$1" "$layer" | tar -xz --numeric-owner -C "$2""#;
        unpack.args(["-ec", script, "sh"]).arg(archive).arg(&image);
        run(unpack)?;
        let hub = words("unshare", "--net --kill-child --fork sleep 900").stdin(Stdio::null()).spawn();
        let hub = Running(hub.map_err(|error| format!("unshare: {error}"))?);
        let network = Network { dir: dir.to_owned(), hub, hosts: Vec::new() };
        let of_hub = format!("/proc/{}/ns/net", network.hub.0.id());
        wait_until(Duration::from_secs(5), "a network of its own", || {
            let ours = fs::read_link("/proc/self/ns/net").map_err(|error| error.to_string())?;
            let theirs = fs::read_link(&of_hub).map_err(|error| error.to_string())?;
            if ours == theirs { Err("not yet".to_owned()) } else { Ok(()) }
        })?;
        for line in ["link add hub type bridge", "addr add 10.99.0.1/24 dev hub", "link set hub up", "link set lo up"] {
            network.ip(network.hub.0.id(), line)?;
        }
        Ok(network)
    }

    fn ip(&self, process: u32, line: &str) -> Result<(), String> {
        run(words("nsenter", &format!("-t {process} -n ip {line}")))
    }

    /// A volume that lives as long as the network; it starts as a copy of the image's directory, as in Docker.
    pub fn volume(&self, name: &str, target: &str) -> Result<PathBuf, String> {
        let path = self.dir.join("volumes").join(name);
        if !path.exists() {
            fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            let origin = self.dir.join("image").join(target.trim_start_matches('/'));
            if origin.is_dir() {
                let mut copy = Command::new("cp");
                copy.args(["-aT"]).arg(origin).arg(&path);
                run(copy)?;
            }
        }
        Ok(path)
    }

    /// Starts the services together, so that each knows the others' addresses.
    pub fn start(&mut self, services: &[Service]) -> Result<Vec<Container>, String> {
        let begin = self.hosts.len();
        for service in services {
            let names = [service.name.clone()].into_iter().chain(service.aliases.iter().cloned());
            self.hosts.push(format!("10.99.0.{} {}", 10 + self.hosts.len(), names.collect::<Vec<_>>().join(" ")));
        }
        let mut made = Vec::new();
        for (i, service) in services.iter().enumerate() {
            made.push(self.make(begin + i, service)?);
        }
        for (i, service) in services.iter().enumerate() {
            for (published, port) in &service.ports {
                self.publish(*published, format!("10.99.0.{}:{port}", 10 + begin + i))?;
            }
        }
        let go = |(container, mut stdin): (Container, ChildStdin)| {
            stdin
                .write_all(b"go\n")
                .map_err(|error| format!("{}: {error}: {}", container.dir.display(), container.log()))?;
            Ok(container)
        };
        made.into_iter().map(go).collect()
    }

    /// As `docker run -p`: at 127.0.0.1 of the hub, where [`Network::client`] runs.
    fn publish(&self, port: u16, to: String) -> Result<(), String> {
        let failed = |error: io::Error| format!("port {port}: {error}");
        let hub = fs::File::open(format!("/proc/{}/ns/net", self.hub.0.id())).map_err(failed)?;
        let (done, listening) = std::sync::mpsc::channel();
        // A socket belongs to the network that its thread was in.
        std::thread::spawn(move || {
            let enter =
                || move_into_link_name_space(hub.as_fd(), Some(LinkNameSpaceType::Network)).map_err(io::Error::from);
            let listener = enter().and_then(|()| TcpListener::bind(("127.0.0.1", port)));
            let listener = match listener {
                Ok(listener) => {
                    let _ = done.send(Ok(()));
                    listener
                }
                Err(error) => return drop(done.send(Err(error))),
            };
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&to) else { continue };
                let (Ok(back), Ok(answers)) = (client.try_clone(), server.try_clone()) else { continue };
                std::thread::spawn(move || pass(client, server));
                std::thread::spawn(move || pass(answers, back));
            }
        });
        listening.recv().map_err(|error| error.to_string())?.map_err(failed)
    }

    /// Runs the image's binary on the containers' host.
    pub fn client(&self, args: &[&str], input: &str, limit: Duration) -> Result<Output, String> {
        let mut command = words("nsenter", &format!("-t {} -n", self.hub.0.id()));
        command.arg(self.dir.join("image/usr/bin/zwirn")).args(args);
        finish(command, input, limit)
    }

    fn make(&self, number: usize, service: &Service) -> Result<(Container, ChildStdin), String> {
        let dir = self.dir.join(format!("{number}-{}", service.name));
        let failed = |error: io::Error| format!("{}: {error}", dir.display());
        for part in ["upper/etc", "work", "root"] {
            fs::create_dir_all(dir.join(part)).map_err(failed)?;
        }
        let hosts = format!("127.0.0.1 localhost\n{}\n", self.hosts.join("\n"));
        fs::write(dir.join("upper/etc/hosts"), hosts).map_err(failed)?;
        let line = |(source, target, is_read_only): &(PathBuf, String, bool)| {
            format!("{}|{target}|{}\n", source.display(), if *is_read_only { "ro" } else { "rw" })
        };
        fs::write(dir.join("volumes"), service.volumes.iter().map(line).collect::<String>()).map_err(failed)?;
        let log = fs::File::create(dir.join("log")).map_err(failed)?;
        let mut command = words("unshare", "--net --mount --pid --uts --ipc --fork --kill-child sh -c");
        command.args([SETUP, "sh"]).arg(&dir).arg(&service.name);
        command.arg(if service.user.is_empty() { "0:0" } else { &service.user }).args(&service.command);
        let path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/opt/kafka/bin".to_owned();
        let mut env = vec![("PATH".to_owned(), path), ("HOSTNAME".to_owned(), service.name.clone())];
        env.extend(service.env.iter().cloned());
        command.env_clear().envs(env.iter().cloned());
        command.stdin(Stdio::piped()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        let mut process = command.spawn().map_err(failed)?;
        let stdin = process.stdin.take().expect("piped");
        let outer = process.id();
        let mut container = Container { process, first: 0, env, dir };
        wait_until(Duration::from_secs(10), &format!("{}: the container", service.name), || {
            let children = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children")).unwrap_or_default();
            container.first = children.trim().parse().map_err(|_| container.log())?;
            Ok(())
        })?;
        let (link, address) = (format!("to{number}"), format!("10.99.0.{}/24", 10 + number));
        self.ip(self.hub.0.id(), &format!("link add {link} type veth peer name eth0 netns {outer}"))?;
        self.ip(self.hub.0.id(), &format!("link set {link} master hub up"))?;
        for line in ["link set lo up", &format!("addr add {address} dev eth0"), "link set eth0 up"] {
            self.ip(outer, line)?;
        }
        Ok((container, stdin))
    }
}

impl Container {
    /// As `docker exec`.
    pub fn exec(&self, args: &[&str], input: &str, limit: Duration) -> Result<Output, String> {
        let mut command = words("nsenter", &format!("-t {} -m -u -i -n -p --root --wd=/", self.first));
        command.args(args).env_clear().envs(self.env.iter().cloned());
        finish(command, input, limit)
    }

    /// Returns the container's output.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Returns the exit code if the container has exited.
    pub fn ended(&mut self) -> Option<i32> {
        self.process.try_wait().ok().flatten().map(|status| status.code().unwrap_or(-1))
    }

    /// As `docker stop`: only the first process gets the signal. Returns the exit code.
    pub fn stop(&mut self) -> Result<i32, String> {
        run(words("kill", &self.first.to_string()))?;
        let mut code = None;
        let end = Duration::from_secs(20);
        wait_until(end, "the end of a container", || {
            code = self.ended();
            code.map(drop).ok_or_else(|| "it is still running".to_owned())
        })?;
        Ok(code.unwrap_or(-1))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // `--kill-child` misses a process that has changed its user. The other processes die with the first.
        let first = i32::try_from(self.first).ok().and_then(Pid::from_raw);
        if let Some(first) = first.filter(|_| self.ended().is_none()) {
            let _ = kill_process(first, Signal::KILL);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(std::net::Shutdown::Write);
}
