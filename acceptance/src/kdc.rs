//! An MIT Kerberos KDC on a loopback port, with a realm and a folder of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::env::{expect, wait_until};
use crate::missing::Missing;
use crate::ports::free_ports;
use crate::process::{Running, output};

const REALM: &str = "ZWIRN.TEST";
/// Debian installs the servers here, and an ordinary user's path does not include it.
const SERVERS: &str = "/usr/sbin";

pub struct Kdc {
    _running: Running,
    dir: PathBuf,
}

impl Kdc {
    /// Returns the first program that a KDC needs and this machine lacks.
    pub fn missing() -> Option<Missing> {
        let programs = ["kdb5_util", "kadmin.local", "krb5kdc"].map(|name| Path::new(SERVERS).join(name));
        let missing = programs.into_iter().chain(["/usr/bin/kinit".into()]).find(|program| !program.is_file())?;
        let reason = format!("{} is not installed", missing.display());
        Some(Missing::new(reason).in_packages("krb5-kdc krb5-admin-server krb5-user"))
    }

    pub fn start(dir: &Path) -> Result<Kdc, String> {
        let dir = dir.join("kdc");
        fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let (port, here) = (free_ports(1)?[0], dir.display());
        let write = |name: &str, text: String| fs::write(dir.join(name), text).map_err(|e| format!("{name}: {e}"));
        write(
            "krb5.conf",
            format!(
                "[libdefaults]\ndefault_realm = {REALM}\ndns_lookup_kdc = false\ndns_lookup_realm = false\nrdns = false\n\
                 udp_preference_limit = 1\n[realms]\n{REALM} = {{\n kdc = 127.0.0.1:{port}\n}}\n\
                 [logging]\nkdc = FILE:{here}/kdc.log\n"
            ),
        )?;
        write(
            "kdc.conf",
            format!(
                "[realms]\n{REALM} = {{\n database_name = {here}/principal\n key_stash_file = {here}/stash\n\
                 \x20acl_file = {here}/acl\n kdc_listen = 127.0.0.1:{port}\n kdc_tcp_listen = 127.0.0.1:{port}\n}}\n"
            ),
        )?;
        let mut create = command(&dir, "kdb5_util");
        create.args(["create", "-s", "-P", "master", "-r", REALM]);
        output(create)?;
        let mut serve = command(&dir, "krb5kdc");
        let spawned = serve.arg("-n").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let running = Running(spawned.map_err(|e| format!("krb5kdc: {e}"))?);
        wait_until(Duration::from_secs(10), "a KDC", || {
            std::net::TcpStream::connect(("127.0.0.1", port)).map(drop).map_err(|e| e.to_string())
        })?;
        Ok(Kdc { _running: running, dir })
    }

    pub fn config(&self) -> PathBuf {
        self.dir.join("krb5.conf")
    }

    fn ask(&self, question: &str) -> Result<(), String> {
        let mut kadmin = command(&self.dir, "kadmin.local");
        kadmin.args(["-r", REALM, "-q", question]);
        // kadmin.local exits with 0 even after an error.
        let finished = kadmin.output().map_err(|e| format!("kadmin.local: {e}"))?;
        let said = String::from_utf8_lossy(&finished.stderr).into_owned();
        expect(finished.status.success() && !said.contains("while "), || format!("{question}: {said}"))
    }

    /// Creates a principal and returns its keytab.
    pub fn keytab(&self, principal: &str) -> Result<PathBuf, String> {
        let path = self.dir.join(format!("{}.keytab", principal.replace('/', "-")));
        self.ask(&format!("addprinc -randkey {principal}"))?;
        self.ask(&format!("ktadd -k {} {principal}", path.display()))?;
        Ok(path)
    }

    /// Gives the principal new keys, which makes its keytab stale.
    pub fn change_keys(&self, principal: &str) -> Result<(), String> {
        self.ask(&format!("cpw -randkey {principal}"))
    }

    /// Runs `kinit` and returns the ticket cache.
    pub fn cache(&self, principal: &str, keytab: &Path, lasts: &str) -> Result<PathBuf, String> {
        let path = self.dir.join(format!("{principal}-{lasts}.cache"));
        let mut kinit = Command::new("kinit");
        kinit.env("KRB5_CONFIG", self.config()).args(["-l", lasts, "-k", "-t"]).arg(keytab);
        kinit.arg("-c").arg(&path).arg(principal);
        output(kinit).map(|_| path)
    }
}

fn command(dir: &Path, name: &str) -> Command {
    let mut command = Command::new(Path::new(SERVERS).join(name));
    command.env("KRB5_CONFIG", dir.join("krb5.conf")).env("KRB5_KDC_PROFILE", dir.join("kdc.conf"));
    command
}
