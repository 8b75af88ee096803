//! `zwirn links DIR` creates a symlink to this binary for each Kafka script that it replaces.

use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::TOOLS;
use crate::terminal::Terminal;

pub(crate) const HELP: &str = "\
zwirn links DIR [--force]

Creates links to this program in DIR with the names of Kafka's scripts, such as kafka-topics.sh and kafka-topics.
When the program is called through a link, it runs that tool.

  --force    replace what has such a name already
";

/// The server's scripts. The other names come from the tool table.
const SCRIPTS: [&str; 3] = ["kafka-server-start", "kafka-server-stop", "kafka-run-class"];

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let force = args.iter().any(|arg| arg == "--force");
    let dirs: Vec<&String> = args.iter().filter(|arg| *arg != "--force").collect();
    let dir = match dirs.as_slice() {
        [dir] if *dir == "--help" || *dir == "-h" => {
            let _ = terminal.out.write_all(HELP.as_bytes());
            return 0;
        }
        [dir] if !dir.starts_with('-') => Path::new(dir),
        _ => {
            let _ = terminal.err.write_all(HELP.as_bytes());
            return 1;
        }
    };
    match make(dir, force) {
        Ok(count) => {
            terminal.line(format_args!("Made {count} links in {}.", dir.display()));
            0
        }
        Err(message) => {
            terminal.error(format_args!("zwirn links: {message}"));
            1
        }
    }
}

fn make(dir: &Path, force: bool) -> Result<usize, String> {
    let exe = std::env::current_exe().map_err(|error| format!("cannot find this program's own file: {error}"))?;
    std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let scripts = TOOLS.iter().map(|tool| tool.script).filter(|script| !script.is_empty()).chain(SCRIPTS);
    let mut count = 0;
    for script in scripts {
        for name in [script.to_owned(), format!("{script}.sh")] {
            let path = dir.join(name);
            if force && path.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
                std::fs::remove_file(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            }
            match symlink(&exe, &path) {
                Ok(()) => count += 1,
                // The link already points to this binary.
                Err(error)
                    if error.kind() == ErrorKind::AlreadyExists && path.read_link().is_ok_and(|to| to == exe) => {}
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    return Err(format!("{} exists already; --force replaces it", path.display()));
                }
                Err(error) => return Err(format!("{}: {error}", path.display())),
            }
        }
    }
    Ok(count)
}
