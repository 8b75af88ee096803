//! The man pages and shell completions of the packages. The binary generates them.

use std::path::Path;
use std::process::Command;

use acceptance::process::output;

use super::{link, put};

/// Writes them below `share`, where man and the shells of a Debian system look. `scripts` are the names of Kafka's
/// scripts in the package.
pub fn install(repository: &Path, binary: &Path, share: &Path, scripts: &[String]) -> Result<(), String> {
    let program = super::runnable(repository, binary)?;
    let mut man = Command::new(&program);
    man.args(["man", "--dir"]).arg(share.join("man/man1"));
    output(man)?;
    for (shell, dir, suffix) in
        [("bash", "bash-completion/completions", ""), ("fish", "fish/vendor_completions.d", ".fish")]
    {
        let (dir, file) = (share.join(dir), format!("zwirn{suffix}"));
        put(&dir.join(&file), &completions(&program, shell)?)?;
        // These shells load a completion by the name of the command.
        scripts.iter().try_for_each(|script| link(&file, &dir.join(format!("{script}{suffix}"))))?;
    }
    put(&share.join("zsh/vendor-completions/_zwirn"), &completions(&program, "zsh")?)
}

fn completions(program: &Path, shell: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(["completions", shell]);
    Ok(format!("{}\n", output(command)?.trim_end()))
}
