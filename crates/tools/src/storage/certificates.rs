//! `storage certificates`: creates a private CA and a certificate for each node. Apache Kafka has no such command and
//! refers its users to `openssl` and `keytool`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use tls::issue::{Authority, Issued, Validity};

use crate::argparse::Parsed;
use crate::files::write_private;
use crate::terminal::{Terminal, wall_ms};

pub const AUTHORITY: &str = "authority.pem";
const AUTHORITY_KEY: &str = "authority-key.pem";
/// The CA certificate is long-lived because every client has to replace it.
const AUTHORITY_DAYS: u32 = 3650;
const DAYS: u32 = 365;
const DAYS_MAX: u32 = 36_500;

pub(super) fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let directory = Path::new(parsed.get("directory").unwrap_or("."));
    let days = match parsed.get("days") {
        None => DAYS,
        Some(text) => text
            .parse()
            .ok()
            .filter(|days| (1..=DAYS_MAX).contains(days))
            .ok_or_else(|| format!("--days {text}: give a number from 1 to {DAYS_MAX}"))?,
    };
    let mut made = Vec::new();
    for node in parsed.all("node") {
        let hosts: Vec<String> = node.split(',').map(str::trim).filter(|h| !h.is_empty()).map(str::to_owned).collect();
        made.push(make(directory, &hosts, days)?);
    }
    let directory = std::path::absolute(directory).map_err(|error| error.to_string())?;
    terminal.line(format!(
        "Nodes and clients must trust {}. Keep {AUTHORITY_KEY} off the nodes; the next run signs with it.",
        directory.join(AUTHORITY).display()
    ));
    for path in made {
        let path = std::path::absolute(&path).map_err(|error| error.to_string())?;
        terminal.line(format!("\nFor the node with {}:", path.display()));
        terminal.line(settings(&path, &directory.join(AUTHORITY)));
    }
    Ok(())
}

/// Lines for a node's server.properties.
pub fn settings(node: &Path, authority: &Path) -> String {
    format!(
        "ssl.keystore.type=PEM\nssl.keystore.location={}\nssl.truststore.type=PEM\nssl.truststore.location={}",
        node.display(),
        authority.display()
    )
}

/// Writes the key and certificate of a node with these `hosts` to a file named after the first host. The directory's CA
/// signs the certificate, and is created if it does not exist.
pub fn make(directory: &Path, hosts: &[String], days: u32) -> Result<PathBuf, String> {
    let first = hosts.first().ok_or("a node needs a host name or an IP address")?;
    fs::create_dir_all(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    let issued = authority(directory)?.sign(hosts, for_days(days))?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let name: String = first.chars().map(|c| if is_plain(c) { c } else { '_' }).collect();
    let path = directory.join(format!("{name}.pem"));
    // Running nodes reload the file automatically.
    write(&path, &format!("{}{}", issued.key, issued.certificate))?;
    Ok(path)
}

fn for_days(days: u32) -> Validity {
    Validity { from_ms: wall_ms() as u64, days }
}

fn authority(directory: &Path) -> Result<Authority, String> {
    let (certificate, key) = (directory.join(AUTHORITY), directory.join(AUTHORITY_KEY));
    let read = |path: &Path| match crate::files::read_text(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{}: {error}", path.display())),
    };
    let issued = match (read(&certificate)?, read(&key)?) {
        (Some(certificate), Some(key)) => Issued { certificate, key },
        (None, None) => {
            let name = format!("Kafka authority {}", crate::random::random_uuid());
            let issued = Authority::make(&name, for_days(AUTHORITY_DAYS))?;
            write(&key, &issued.key)?;
            // The CA certificate is public, so it gets the default permissions.
            fs::write(&certificate, &issued.certificate)
                .map_err(|error| format!("{}: {error}", certificate.display()))?;
            issued
        }
        (Some(_), None) => {
            return Err(format!("{} is missing: restore it, or choose another --directory", key.display()));
        }
        (None, Some(_)) => {
            return Err(format!("{} is missing: restore it, or choose another --directory", certificate.display()));
        }
    };
    Authority::read(&issued).map_err(|error| format!("{}: {error}", directory.display()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    write_private(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_call_makes_the_authority_and_the_next_ones_use_it() {
        let dir = std::env::temp_dir().join(format!("zwirn-certificates-{}", std::process::id()));
        let hosts = ["b-1.example.com".to_owned(), "10.0.0.1".to_owned()];
        assert_eq!(make(&dir, &hosts, 30), Ok(dir.join("b-1.example.com.pem")));
        let before = fs::read_to_string(dir.join(AUTHORITY)).expect("there");
        make(&dir, &["b-1:9092".to_owned()], 30).expect_err("no host");
        make(&dir, &["b-2".to_owned()], 30).expect("made by the same authority");
        assert_eq!(fs::read_to_string(dir.join(AUTHORITY)).expect("there"), before);
        fs::remove_file(dir.join(AUTHORITY_KEY)).expect("it was there");
        assert!(make(&dir, &["b-3".to_owned()], 30).expect_err("nothing to sign with").contains("is missing"));
        fs::remove_dir_all(dir).expect("removed");
    }
}
