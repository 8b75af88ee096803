//! `zwirn man` writes man pages that it builds from the commands' flag tables.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use tools::profile::{CONFIG_VARIABLE, PROFILE_VARIABLE, SERVER_VARIABLE};
use tools::syntax::Flag;

use crate::help::{Command, SUMMARY, commands};
use crate::say::{complain, say};

pub const HELP: &str = "\
zwirn man [COMMAND | --dir DIR]

Prints the man page of zwirn or of one command. To read it: zwirn man topics | man -l -

  --dir DIR   write all pages into DIR, such as ~/.local/share/man/man1
";

pub fn run(args: &[String]) -> ExitCode {
    let commands = commands();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Ok(overview(&commands)),
        ["--help" | "-h"] => Ok(HELP.to_owned()),
        ["--dir", dir] => write_all(Path::new(dir), &commands),
        [name] if !name.starts_with('-') => {
            commands.iter().find(|command| command.name == name).map(page).ok_or_else(|| crate::help::unknown(name))
        }
        _ => Err(HELP.to_owned()),
    };
    match &result {
        Ok(text) => say!("{}", text.trim_end()),
        Err(text) => complain!("{}", text.trim_end()),
    }
    ExitCode::from(u8::from(result.is_err()))
}

fn write_all(dir: &Path, commands: &[Command]) -> Result<String, String> {
    let mut pages = vec![("zwirn".to_owned(), overview(commands))];
    for command in commands {
        pages.push((format!("zwirn-{}", command.name), page(command)));
        pages.extend(command.scripts().take(1).map(|script| (script, format!(".so man1/zwirn-{}.1\n", command.name))));
    }
    let failed = |error: std::io::Error| format!("zwirn man: {}: {error}", dir.display());
    fs::create_dir_all(dir).map_err(failed)?;
    pages.iter().try_for_each(|(name, text)| fs::write(dir.join(format!("{name}.1")), text)).map_err(failed)?;
    Ok(format!("Wrote {} pages into {}.", pages.len(), dir.display()))
}

/// Escapes text so that roff prints it as it is, and so that a copied flag or quote works in a shell.
fn escaped(text: &str) -> String {
    let mut out = String::new();
    for c in text.trim_end().chars() {
        match c {
            '\\' => out.push_str("\\e"),
            '-' => out.push_str("\\-"),
            '\'' => out.push_str("\\(aq"),
            '`' => out.push_str("\\(ga"),
            '.' if out.is_empty() || out.ends_with('\n') => out.push_str("\\&."),
            c if c.is_ascii() => out.push(c),
            c => drop(write!(out, "\\[u{:04X}]", u32::from(c))),
        }
    }
    out
}

fn head(name: &str, about: &str) -> String {
    let (title, version) = (escaped(&name.to_uppercase()), env!("CARGO_PKG_VERSION"));
    format!(".TH {title} 1 \"\" \"Zwirn {version}\"\n.nh\n.ad l\n.SH NAME\n{} \\- {}\n", escaped(name), escaped(about))
}

fn overview(commands: &[Command]) -> String {
    let mut out = head("zwirn", SUMMARY);
    out.push_str(".SH SYNOPSIS\n\\fBzwirn\\fR \\fIcommand\\fR [\\fIarguments\\fR]\n.SH COMMANDS\n");
    for command in commands {
        let _ = writeln!(out, ".TP\n\\fBzwirn\\-{}\\fR(1)\n{}", escaped(command.name), escaped(command.about));
    }
    out.push_str(".SH ENVIRONMENT\nA tool that is called by the name of Kafka's script ignores these variables.\n");
    for (variable, meaning) in [
        (SERVER_VARIABLE, "The brokers to start from. The default is localhost:9092."),
        (CONFIG_VARIABLE, "The properties file for the client."),
        (PROFILE_VARIABLE, "The NAME of ~/.config/zwirn/profiles/NAME.properties, which has an address and a login."),
    ] {
        let _ = writeln!(out, ".TP\n.B {variable}\n{}", escaped(meaning));
    }
    out
}

fn page(command: &Command) -> String {
    let (name, syntax) = (escaped(command.name), &command.syntax);
    let mut out = head(&format!("zwirn-{}", command.name), command.about);
    if syntax.is_preformatted {
        let _ = writeln!(out, ".SH DESCRIPTION\n.nf\n{}\n.fi", escaped(syntax.description));
    } else {
        let arguments = if syntax.subcommands.is_empty() { "" } else { " \\fIcommand\\fR" };
        let _ = writeln!(out, ".SH SYNOPSIS\n\\fBzwirn {name}\\fR{arguments} [\\fIoptions\\fR]");
        for script in command.scripts().take(1) {
            let _ = writeln!(out, ".br\n\\fB{}\\fR{arguments} [\\fIoptions\\fR]", escaped(&script));
        }
        let _ = writeln!(out, ".SH DESCRIPTION\n{}\n.SH OPTIONS", escaped(syntax.description));
        write_flags(&mut out, &syntax.flags);
        out.push_str(if syntax.subcommands.is_empty() { "" } else { ".SH COMMANDS\n" });
        for sub in &syntax.subcommands {
            let _ = writeln!(out, ".SS {}\n{}", escaped(&sub.name), escaped(&sub.about));
            write_flags(&mut out, &sub.flags);
        }
    }
    if !syntax.examples.is_empty() {
        let _ = writeln!(out, ".SH EXAMPLES\n.nf\n{}\n.fi", escaped(&syntax.examples.join("\n")));
    }
    out + ".SH SEE ALSO\n\\fBzwirn\\fR(1)\n"
}

fn write_flags(out: &mut String, flags: &[Flag]) {
    for flag in flags {
        let value = if flag.takes_value { " \\fIvalue\\fR" } else { "" };
        let _ = writeln!(out, ".TP\n\\fB{}\\fR{value}\n{}", escaped(&flag.names.join(", ")), escaped(&flag.help));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn help_text_cannot_become_a_roff_request() {
        assert_eq!(
            super::escaped(".zwirn a\\b\n.so 'x' --y …"),
            "\\&.zwirn a\\eb\n\\&.so \\(aqx\\(aq \\-\\-y \\[u2026]"
        );
    }
}
