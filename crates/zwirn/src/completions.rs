//! `zwirn completions SHELL` prints a completion script that it builds from the commands' flag tables.
//!
//! Each script also completes the names of Kafka's scripts. It asks `zwirn completions names SHELL LINE` for the names of
//! topics, groups and profiles, and completes any other value as a file name.

use std::fmt::Write;
use std::process::ExitCode;

use tools::syntax::Flag;

use crate::help::{Command, commands};
use crate::say::{complain, say};

pub const HELP: &str = "\
Prints a script that completes commands, flags, topics, groups and profiles. The Debian package installs all three.

  zwirn completions bash   load it with: source <(zwirn completions bash)
  zwirn completions zsh    load it after compinit with: source <(zwirn completions zsh)
  zwirn completions fish   load it with: zwirn completions fish | source
";

pub fn run(args: &[String]) -> ExitCode {
    let text = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["bash"] => bash(&commands()),
        ["zsh"] => zsh(&commands()),
        ["fish"] => fish(&commands()),
        ["names", shell, line] => return names_for(shell, line),
        ["--help" | "-h"] => HELP.to_owned(),
        _ => {
            complain!("{}", HELP.trim_end());
            return ExitCode::from(2);
        }
    };
    say!("{}", text.trim_end());
    ExitCode::SUCCESS
}

/// Prints one candidate per line. It fails if the line does not end in a name, and the script then completes the word itself.
fn names_for(shell: &str, line: &str) -> ExitCode {
    let names = crate::with_environment(|environment| {
        tools::complete_names(line, shell == "bash", crate::toolbox::find, environment)
    });
    names.iter().flatten().for_each(|name| say!("{name}"));
    ExitCode::from(u8::from(names.is_none()))
}

/// Returns all names under which the program is called.
fn programs(commands: &[Command]) -> String {
    let scripts = commands.iter().flat_map(Command::scripts);
    ["zwirn".to_owned()].into_iter().chain(scripts).collect::<Vec<_>>().join(" ")
}

/// Returns the `case` pattern for a command's names.
fn pattern(command: &Command) -> String {
    [command.name.to_owned()].into_iter().chain(command.scripts()).collect::<Vec<_>>().join("|")
}

/// Returns the first sentence of a help text, which fits into a menu.
fn summary(help: &str) -> &str {
    help.split_once(". ").map_or(help, |(first, _)| first).trim_end_matches('.')
}

/// Quotes a word for bash and zsh.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

fn names<'a>(flags: impl IntoIterator<Item = &'a Flag>) -> String {
    flags.into_iter().flat_map(|flag| flag.names.clone()).collect::<Vec<_>>().join(" ")
}

/// Returns the flags of a command and its subcommands that take a value.
fn flags_with_value(command: &Command) -> String {
    let of_subcommands = command.syntax.subcommands.iter().flat_map(|sub| &sub.flags);
    names(command.syntax.flags.iter().chain(of_subcommands).filter(|flag| flag.takes_value))
}

fn bash(commands: &[Command]) -> String {
    let mut cases = String::new();
    for command in commands {
        let (flags, valued) = (names(&command.syntax.flags), flags_with_value(command));
        let _ = writeln!(cases, "    {})\n      flags='{flags}' valued='{valued}'", pattern(command));
        for sub in &command.syntax.subcommands {
            let _ = writeln!(cases, "      subcommands+=' {}'", sub.name);
            let _ = writeln!(
                cases,
                "      [[ $before == *' {} '* ]] && chosen=1 flags+=' {}'",
                sub.name,
                names(&sub.flags)
            );
        }
        cases.push_str("      ;;\n");
    }
    let all: Vec<&str> = commands.iter().map(|command| command.name).collect();
    format!(
        r#"# The bash completion of zwirn. `zwirn completions bash` generates this file.
_zwirn() {{
  local word=${{COMP_WORDS[COMP_CWORD]}} previous=${{COMP_WORDS[COMP_CWORD-1]}} command=${{COMP_WORDS[0]##*/}}
  local before=" ${{COMP_WORDS[*]:1:COMP_CWORD-1}} " flags= valued= subcommands= chosen=
  local program=zwirn names name
  COMPREPLY=()
  [[ $command == zwirn && -x ${{COMP_WORDS[0]}} && ${{COMP_WORDS[0]}} == */* ]] && program=${{COMP_WORDS[0]}}
  # compgen would expand a name, so the names are only read.
  if names=$("$program" completions names bash "${{COMP_LINE:0:COMP_POINT}}" 2>/dev/null </dev/null); then
    while IFS= read -r name; do [[ -n $name ]] && COMPREPLY+=("$name"); done <<< "$names"
    compopt +o default 2>/dev/null
    return 0
  fi
  if [[ $command == zwirn ]]; then
    if ((COMP_CWORD == 1)); then
      COMPREPLY=($(compgen -W '{}' -- "$word"))
      return
    fi
    command=${{COMP_WORDS[1]}}
  fi
  case $command in
{cases}  esac
  if [[ " $valued " == *" $previous "* ]]; then
    return
  elif [[ $word == -* ]]; then
    COMPREPLY=($(compgen -W "$flags" -- "$word"))
  elif [[ -z $chosen ]]; then
    COMPREPLY=($(compgen -W "$subcommands" -- "$word"))
  fi
}}
complete -o default -F _zwirn {}"#,
        all.join(" "),
        programs(commands)
    )
}

fn zsh(commands: &[Command]) -> String {
    let entry = |name: &str, help: &str| quoted(&format!("{name}:{}", summary(help)));
    let entries = |flags: &[Flag]| {
        let all = flags.iter().flat_map(|flag| flag.names.iter().map(|name| entry(name, &flag.help)));
        all.collect::<Vec<_>>().join(" ")
    };
    let mut cases = String::new();
    for command in commands {
        let (flags, valued) = (entries(&command.syntax.flags), flags_with_value(command));
        let _ = writeln!(cases, "    {})\n      flags=({flags})\n      valued=({valued})", pattern(command));
        for sub in &command.syntax.subcommands {
            let _ = writeln!(cases, "      subcommands+=({})", entry(&sub.name, &sub.about));
            let _ = writeln!(
                cases,
                "      [[ $before == *' {} '* ]] && chosen=1 flags+=({})",
                sub.name,
                entries(&sub.flags)
            );
        }
        cases.push_str("      ;;\n");
    }
    let all: Vec<String> = commands.iter().map(|command| entry(command.name, command.about)).collect();
    format!(
        r#"#compdef {programs}
# The zsh completion of zwirn. `zwirn completions zsh` generates this file.
_zwirn() {{
  local command=${{words[1]:t}} before=" ${{words[2,CURRENT-1]}} " chosen=
  local -a flags valued subcommands
  local program=zwirn names
  [[ $command == zwirn && -x $words[1] && $words[1] == */* ]] && program=$words[1]
  if names=$($program completions names zsh "${{words[1,CURRENT]}}" 2>/dev/null </dev/null); then
    [[ $PREFIX == --*=* ]] && compset -P 1 '*='
    compadd -- ${{(f)names}}
    return
  fi
  if [[ $command == zwirn ]]; then
    if ((CURRENT == 2)); then
      subcommands=({})
      _describe command subcommands
      return
    fi
    command=$words[2]
  fi
  case $command in
{cases}  esac
  if ((${{valued[(Ie)$words[CURRENT-1]]}})); then
    _files
  elif [[ $PREFIX == -* ]]; then
    _describe flag flags
  elif [[ -z $chosen ]] && (($#subcommands)); then
    _describe subcommand subcommands
  else
    _files
  fi
}}
if [[ $funcstack[1] == _zwirn ]]; then _zwirn "$@"; else compdef _zwirn {programs}; fi"#,
        all.join(" "),
        programs = programs(commands)
    )
}

fn fish(commands: &[Command]) -> String {
    let described = |help: &str| format!("-d '{}'", summary(help).replace('\\', "\\\\").replace('\'', "\\'"));
    let spelled = |flag: &Flag| {
        let name = |name: &String| match name.strip_prefix("--") {
            Some(long) => format!("-l {long}"),
            None => format!("-{} {}", if name.len() == 2 { 's' } else { 'o' }, &name[1..]),
        };
        let names: Vec<String> = flag.names.iter().map(name).collect();
        let is_name =
            ["topic", "group", "group-id", "-profile", "entity-name"].iter().any(|end| flag.names[0].ends_with(end));
        let value = match (flag.takes_value, is_name) {
            (true, true) => " -x -a '(__zwirn_names; string join \\n -- $__zwirn_found)'",
            (true, false) => " -r -F",
            (false, _) => "",
        };
        format!("{}{value} {}", names.join(" "), described(&flag.help))
    };
    let mut out = "# The fish completion of zwirn. `zwirn completions fish` generates this file.\n\
                   function __zwirn_runs\n    set -l words (commandline -opc)\n    test \"$words[2]\" = \"$argv[1]\"\nend\n\
                   function __zwirn_names\n    set -g __zwirn_found (zwirn completions names fish (commandline -cp | string collect) 2>/dev/null)\nend\n\
                   complete -c zwirn -n __zwirn_names -f -a '$__zwirn_found'\n"
        .to_owned();
    for command in commands {
        let (name, syntax) = (command.name, &command.syntax);
        let _ = writeln!(out, "complete -c zwirn -n '__zwirn_runs \"\"' -f -a {name} {}", described(command.about));
        let runs = format!("__zwirn_runs {name}");
        for flag in &syntax.flags {
            let _ = writeln!(out, "complete -c zwirn -n '{runs}' {}", spelled(flag));
        }
        let all: Vec<&str> = syntax.subcommands.iter().map(|sub| sub.name.as_str()).collect();
        let (all, seen) = (all.join(" "), "__fish_seen_subcommand_from");
        for sub in &syntax.subcommands {
            let about = described(&sub.about);
            let _ = writeln!(out, "complete -c zwirn -n '{runs}; and not {seen} {all}' -f -a {} {about}", sub.name);
            for flag in &sub.flags {
                let _ = writeln!(out, "complete -c zwirn -n '{runs}; and {seen} {}' {}", sub.name, spelled(flag));
            }
        }
        for script in command.scripts() {
            let _ = writeln!(out, "complete -c {script} -w 'zwirn {name}'");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what bash offers for the last word of a line.
    fn offers(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(quoted).collect();
        let (last, words) = (words.len() - 1, words.join(" "));
        let script = bash(&commands());
        let script = format!("{script}\nCOMP_WORDS=({words}) COMP_CWORD={last}; _zwirn; echo \"${{COMPREPLY[*]}}\"");
        let output = std::process::Command::new("bash").args(["-c", &script]).output().expect("bash runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    }

    #[test]
    fn bash_completes_commands_subcommands_and_flags() {
        assert_eq!(offers("zwirn can-"), "can-stop");
        assert_eq!(offers("/opt/bin/kafka-topics.sh --cre"), "--create");
        assert_eq!(offers("zwirn dev pu"), "purge");
        assert_eq!(offers("zwirn quarantine --to-"), "");
        assert_eq!(offers("zwirn quarantine replay --to-"), "--to-topic --to-bootstrap-server --to-command-config");
        assert_eq!(offers("zwirn quarantine --topic li"), "");
    }
}
