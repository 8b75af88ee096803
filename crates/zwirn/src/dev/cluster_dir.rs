//! A development cluster's directory, with its marker file and its control socket.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use tools::files::write_private;
use tools::props::Props;
use tools::random::random_uuid;

use super::control;
use super::supervisor::shell_word;
use crate::say::say;
use crate::security::Passwords;

/// This file marks a directory as a development cluster's. Nothing is removed from a directory without it.
const MARK: &str = "dev.properties";
const MARK_HEAD: &str = "# The development cluster in this directory, made by zwirn dev.";
const SOCKET: &str = "dev.sock";
const DEFAULT: &str = ".zwirn";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDir {
    pub dir: PathBuf,
    pub ephemeral: bool,
    chosen: bool,
}

/// The cluster that a directory holds.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterInfo {
    pub cluster_id: String,
    pub brokers: i32,
    pub port: u16,
    /// Only a cluster that requires logins has these.
    pub passwords: Option<Passwords>,
    /// Tiered storage stays on once it was enabled, because topics may have records in the store.
    pub tiered: bool,
}

impl ClusterDir {
    pub fn of(dir: Option<PathBuf>, ephemeral: bool) -> ClusterDir {
        let chosen = dir.is_some() || ephemeral;
        let dir = match dir {
            Some(dir) => dir,
            None if ephemeral => ClusterDir::ephemeral_dir(),
            None => PathBuf::from(DEFAULT),
        };
        ClusterDir { dir, ephemeral, chosen }
    }

    /// Each user has one fixed path, so that a second terminal finds it.
    fn ephemeral_dir() -> PathBuf {
        std::env::temp_dir().join(format!("zwirn-dev-{}", rustix::process::getuid().as_raw()))
    }

    /// The directory that a control command refers to: this one if it has a cluster, and otherwise the temporary one.
    pub fn existing(self) -> ClusterDir {
        let temporary = ClusterDir { dir: ClusterDir::ephemeral_dir(), ephemeral: true, chosen: true };
        let other = !self.chosen && !self.dir.join(MARK).exists() && temporary.dir.join(MARK).exists();
        if other { temporary } else { self }
    }

    /// Returns the option that directs a control command to this directory, after a space. The default one needs none.
    pub fn option(&self) -> String {
        let is_found = ClusterDir::of(None, false).existing().dir == self.dir;
        if is_found { String::new() } else { format!(" --dir {}", shell_word(&self.dir)) }
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join(SOCKET)
    }

    /// Returns `None` if there is no cluster yet. A directory with other contents is an error.
    pub fn known(&self) -> Result<Option<ClusterInfo>, String> {
        let path = self.dir.join(MARK);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return match fs::read_dir(&self.dir).map(|mut entries| entries.next().is_some()) {
                    Ok(true) => Err(self.not_own()),
                    _ => Ok(None),
                };
            }
            Err(error) => return Err(cannot(&path, &error)),
        };
        let props = Props::parse(&text);
        let known = || {
            Some(ClusterInfo {
                cluster_id: props.get("cluster.id")?.to_owned(),
                brokers: props.get("brokers")?.parse().ok()?,
                port: props.get("port")?.parse().ok()?,
                passwords: Passwords::read(&props),
                tiered: props.get("tiered") == Some("true"),
            })
        };
        let broken = format!("{} is damaged; zwirn dev purge{} removes the directory", path.display(), self.option());
        known().map(Some).ok_or_else(|| if self.is_own() { broken } else { self.not_own() })
    }

    /// Other programs have files with the marker's name too.
    fn is_own(&self) -> bool {
        fs::read(self.dir.join(MARK)).is_ok_and(|text| text.starts_with(MARK_HEAD.as_bytes()))
    }

    fn not_own(&self) -> String {
        format!(
            "{} was not made by zwirn dev, so nothing is changed in it; choose another with --dir",
            self.dir.display()
        )
    }

    /// Returns the directory's cluster, or creates one. The number of nodes is fixed, but the ports may change.
    pub fn claim(&self, brokers: Option<i32>, port: u16, secure: bool, tiered: bool) -> Result<ClusterInfo, String> {
        let known = match self.known()? {
            Some(known) if brokers.is_some_and(|wanted| wanted != known.brokers) => {
                return Err(format!(
                    "{} holds a cluster of {} nodes, not {}; leave --brokers out, or remove its data with zwirn dev purge{}",
                    self.dir.display(),
                    known.brokers,
                    brokers.unwrap_or_default(),
                    self.option()
                ));
            }
            Some(ClusterInfo { passwords: None, .. }) if secure => {
                return Err(format!(
                    "{} holds a cluster that needs no logins; choose another with --dir, or remove its data with zwirn dev purge{}",
                    self.dir.display(),
                    self.option()
                ));
            }
            Some(known) => ClusterInfo { port, tiered: tiered || known.tiered, ..known },
            None => ClusterInfo {
                cluster_id: random_uuid().to_string(),
                brokers: brokers.unwrap_or(3),
                port,
                passwords: secure.then(Passwords::fresh),
                tiered,
            },
        };
        self.check_owner(&known)?;
        fs::create_dir_all(&self.dir).map_err(|error| cannot(&self.dir, &error))?;
        let text = format!(
            "{MARK_HEAD}\ncluster.id={}\nbrokers={}\nport={}\ntiered={}\n{}",
            known.cluster_id,
            known.brokers,
            known.port,
            known.tiered,
            known.passwords.as_ref().map(Passwords::lines).unwrap_or_default()
        );
        let path = self.dir.join(MARK);
        write_private(&path, &text).map_err(|error| cannot(&path, &error))?;
        Ok(known)
    }

    /// Refuses node directories that belong to another cluster.
    fn check_owner(&self, known: &ClusterInfo) -> Result<(), String> {
        for id in 1..=known.brokers {
            let path = self.dir.join(format!("node-{id}/meta.properties"));
            let Ok(text) = fs::read_to_string(&path) else { continue };
            let found = Props::parse(&text).get("cluster.id").unwrap_or_default().to_owned();
            if found != known.cluster_id {
                return Err(format!(
                    "{} belongs to cluster {found}, not to {}; move the directory away or choose another with --dir",
                    path.parent().unwrap_or(&path).display(),
                    known.cluster_id
                ));
            }
        }
        Ok(())
    }

    pub fn purge(&self) -> Result<(), String> {
        if !self.is_own() && self.known()?.is_none() {
            say!("There is no cluster in {}.", self.dir.display());
            return Ok(());
        }
        if control::is_running(self) {
            control::ask(self, "stop")?;
        }
        if self.dir.exists() {
            self.remove()?;
        }
        say!("Removed {}.", self.dir.display());
        Ok(())
    }

    pub fn remove(&self) -> Result<(), String> {
        if !self.is_own() {
            return Err(self.not_own());
        }
        // The directory may be a link.
        fs::canonicalize(&self.dir).and_then(fs::remove_dir_all).map_err(|error| cannot(&self.dir, &error))?;
        let _ = fs::remove_file(self.dir.components().as_path());
        Ok(())
    }
}

fn cannot(path: &Path, error: &std::io::Error) -> String {
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            format!("no permission to use {}; choose another directory with --dir", path.display())
        }
        _ => format!("{} cannot be used: {error}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_cluster() {
        let dir = std::env::temp_dir().join(format!("zwirn-place-{}", std::process::id()));
        let place = ClusterDir::of(Some(dir.clone()), false);
        assert!(place.known().is_ok_and(|known| known.is_none()));
        let claim = |brokers, port| place.claim(brokers, port, false, false);
        let known = claim(Some(3), 9092).unwrap();
        assert!(claim(None, 9500).unwrap() == ClusterInfo { port: 9500, ..known.clone() });
        assert!(place.claim(None, 9092, false, true).unwrap().tiered && claim(None, 9092).unwrap().tiered);
        assert!(claim(Some(5), 9092).err().unwrap().contains("a cluster of 3 nodes"));
        assert!(claim(Some(5), 9092).err().unwrap().contains("zwirn dev purge --dir "));
        assert!(place.claim(None, 9092, true, false).err().unwrap().contains("needs no logins"));
        fs::create_dir_all(dir.join("node-2")).unwrap();
        fs::write(dir.join("node-2/meta.properties"), "version=1\ncluster.id=another\n").unwrap();
        assert!(claim(None, 9092).err().unwrap().contains("belongs to cluster another"));
        fs::write(dir.join(MARK), "db.url=x\n").unwrap();
        assert!(place.purge().unwrap_err().contains("not made by zwirn dev"));
        fs::remove_file(dir.join(MARK)).unwrap();
        assert!(claim(None, 9092).err().unwrap().contains("not made by zwirn dev"));
        fs::remove_dir_all(dir).unwrap();
    }
}
