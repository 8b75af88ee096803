//! The flag tables of all commands in one form, for shell completions and man pages.

use crate::argparse::{self, Kind, Program};
use crate::jopt::{self, Arg, Usage};

/// The table from which a command parses its arguments or prints its help.
#[derive(Clone, Copy)]
pub enum Table {
    Jopt(&'static Usage),
    Argparse(&'static Program),
    /// A help text. Lines such as `  --name VALUE   help` are flags, and `zwirn NAME word` starts a subcommand's line.
    Text(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The spellings with their dashes.
    pub names: Vec<String>,
    pub takes_value: bool,
    pub help: String,
}

#[derive(Clone, Debug, Default)]
pub struct Subcommand {
    pub name: String,
    pub about: String,
    pub flags: Vec<Flag>,
}

#[derive(Clone, Debug, Default)]
pub struct Syntax {
    pub description: &'static str,
    /// The description is a whole help text, whose line breaks matter.
    pub is_preformatted: bool,
    pub examples: &'static [&'static str],
    pub flags: Vec<Flag>,
    pub subcommands: Vec<Subcommand>,
}

impl Table {
    /// `command` is the name under which `zwirn` runs the command.
    pub fn syntax(self, command: &str) -> Syntax {
        let mut syntax = match self {
            Table::Jopt(usage) => Syntax {
                description: usage.about,
                examples: usage.examples,
                flags: usage.options.iter().chain(jopt::COMMON).map(jopt_flag).collect(),
                ..Syntax::default()
            },
            Table::Argparse(program) => Syntax {
                description: program.about,
                is_preformatted: false,
                examples: program.examples,
                flags: program.options.iter().map(argparse_flag).collect(),
                subcommands: program.commands.iter().map(argparse_subcommand).collect(),
            },
            Table::Text(text) => Syntax {
                description: text,
                is_preformatted: true,
                examples: &[],
                flags: text.lines().filter_map(text_flag).collect(),
                subcommands: text.lines().filter_map(|line| text_subcommand(line, command)).collect(),
            },
        };
        let of_subcommands = syntax.subcommands.iter_mut().map(|sub| &mut sub.flags);
        for flags in of_subcommands.chain([&mut syntax.flags]) {
            if flags.iter().any(|flag| flag.names[0] == "--command-config") {
                let help = crate::invocation::PROFILE_HELP.to_owned();
                flags.push(Flag { names: vec!["--profile".to_owned()], takes_value: true, help });
            }
        }
        if syntax.flags.iter().all(|flag| flag.names != ["--help"]) {
            let help = "Show the help text.".to_owned();
            syntax.flags.push(Flag { names: vec!["--help".to_owned()], takes_value: false, help });
        }
        syntax
    }
}

fn jopt_flag(option: &jopt::Opt) -> Flag {
    Flag {
        names: vec![format!("--{}", option.name)],
        takes_value: option.arg != Arg::None,
        help: option.help.to_owned(),
    }
}

fn argparse_flag(option: &argparse::Option_) -> Flag {
    let mut names = vec![format!("--{}", option.long), option.short.to_owned()];
    names.retain(|name| !name.is_empty());
    Flag { names, takes_value: option.kind != Kind::Flag, help: option.help.to_owned() }
}

fn argparse_subcommand(command: &argparse::Command) -> Subcommand {
    let flags = command.options.iter().map(argparse_flag).collect();
    Subcommand { name: command.name.to_owned(), about: command.about.to_owned(), flags }
}

fn text_flag(line: &str) -> Option<Flag> {
    let (usage, help) = line.strip_prefix("  ").filter(|rest| rest.starts_with('-'))?.split_once("  ")?;
    let (names, values): (Vec<&str>, Vec<&str>) = usage.split(' ').partition(|word| word.starts_with('-'));
    let names = names.into_iter().map(|name| name.trim_end_matches(',').to_owned()).collect();
    Some(Flag { names, takes_value: !values.is_empty(), help: help.trim().to_owned() })
}

fn text_subcommand(line: &str, command: &str) -> Option<Subcommand> {
    let line = line.trim_start();
    let rest = line.strip_prefix("zwirn ").unwrap_or(line).strip_prefix(command)?.strip_prefix(' ')?;
    let (usage, about) = rest.split_once("  ").unwrap_or((rest, ""));
    let name = usage.split(' ').next().filter(|word| word.starts_with(|c: char| c.is_ascii_lowercase()))?;
    Some(Subcommand { name: name.to_owned(), about: about.trim().to_owned(), flags: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_help_text_yields_its_flags_and_subcommands() {
        let text =
            "zwirn dev [--port P]\n\n  zwirn dev kill N   crash node N\n  --port, -p P   the port\n  --keep    stay\n";
        let syntax = Table::Text(text).syntax("dev");
        let flags: Vec<_> = syntax.flags.iter().map(|flag| (flag.names.join(" "), flag.takes_value)).collect();
        assert_eq!(flags, [("--port -p".into(), true), ("--keep".into(), false), ("--help".into(), false)]);
        let subcommands: Vec<_> = syntax.subcommands.iter().map(|sub| (&*sub.name, &*sub.about)).collect();
        assert_eq!(subcommands, [("kill", "crash node N")]);
    }
}
