//! Completes the names of topics, groups and profiles for a shell.
//!
//! Any client can name a group, so a name is never shell syntax: this module drops the names that a terminal would act on, and
//! escapes the others for bash. zsh and fish quote what they insert.

use std::sync::mpsc;
use std::time::Duration;

use chronicle::is_unsafe_in_terminal;

use super::{CommandLine, profile_after_command};
use crate::Tool;
use crate::client::{Client, Settings};
use crate::profile::{DEFAULT_SERVER, Endpoint, Environment};
use crate::props::Props;

/// The shell is blocked meanwhile.
const TIMEOUT: Duration = Duration::from_secs(1);
const NAMES_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NameKind {
    Topic,
    Group,
    Profile,
}

/// A command line up to the cursor, split as a shell does but without any expansion.
#[derive(Default)]
struct Words {
    complete: Vec<String>,
    last: String,
    /// bash replaces only the part of the last word that follows its last `=` or `:`.
    kept_bytes: usize,
    is_quote_open: bool,
}

impl Words {
    fn split(line: &str) -> Words {
        let (mut words, mut quote, mut chars) = (Words::default(), None, line.chars());
        while let Some(c) = chars.next() {
            match (quote, c) {
                (None, ' ' | '\t' | '\n') => {
                    words.complete.extend(Some(std::mem::take(&mut words.last)).filter(|word| !word.is_empty()));
                    words.kept_bytes = 0;
                }
                (None | Some('"'), '\\') => words.last.extend(chars.next().filter(|next| *next != '\n')),
                (None, '\'' | '"') => quote = Some(c),
                (Some(open), _) if open == c => quote = None,
                (None, '=' | ':') => {
                    words.last.push(c);
                    words.kept_bytes = words.last.len();
                }
                _ => words.last.push(c),
            }
        }
        words.is_quote_open = quote.is_some();
        words
    }
}

/// Returns the candidates for the last word of `line`, or `None` if that word is not a name. `find` looks up a command.
pub fn complete_names(
    line: &str,
    is_bash: bool,
    find: fn(&str) -> Option<&'static Tool>,
    environment: &Environment<'_>,
) -> Option<Vec<String>> {
    let words = Words::split(line);
    let home = (environment.variable)("HOME").unwrap_or_default();
    let expand = |word: &String| word.strip_prefix("~/").map_or_else(|| word.clone(), |rest| format!("{home}/{rest}"));
    // The line may begin with variables for this command.
    let is_variable = |word: &&String| word.contains('=') && !word.starts_with(['-', '/', '.']);
    let variables: Vec<&String> = words.complete.iter().take_while(is_variable).collect();
    let variable = |name: &str| {
        let assigned = variables.iter().rev().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        assigned.map(str::to_owned).or_else(|| (environment.variable)(name))
    };
    let environment = Environment { variable: &variable, dev_cluster: environment.dev_cluster };
    let (program, args) = words.complete[variables.len()..].split_first()?;
    let args: Vec<String> = args.iter().map(expand).collect();
    let mut args = profile_after_command(args);
    let tool = match find(program.rsplit('/').next()?) {
        Some(tool) => tool,
        None if args.is_empty() => return None,
        None => find(&args.remove(0))?,
    };
    let attached = words.last.split_once('=').filter(|(option, _)| option.starts_with("--"));
    args.extend(attached.map(|(option, _)| option.to_owned()));
    let typed = attached.map_or(words.last.as_str(), |(_, value)| value);
    let line = CommandLine::scan(tool, &args);
    let names = match line.next_name().filter(|_| !typed.starts_with('-'))? {
        NameKind::Profile => environment.profile_names(),
        kind => {
            let endpoint = line.endpoint(&environment, &mut drop);
            endpoint.ok().and_then(|endpoint| fetch(endpoint, kind)).unwrap_or_default()
        }
    };
    Some(candidates(names, &words, typed, is_bash))
}

impl CommandLine<'_> {
    /// Returns the kind of name that the next argument is.
    fn next_name(&self) -> Option<NameKind> {
        let awaits_value =
            |long: &str| self.known.iter().any(|known| known.long == long && known.arg != super::Arg::None);
        let open = self.options.last().filter(|(long, value)| value.is_none() && awaits_value(long));
        let entity_type = || self.options.iter().rfind(|(long, _)| *long == "entity-type")?.1.as_deref();
        match (open.map(|(long, _)| *long), self.tool.name) {
            (Some("profile"), _) => Some(NameKind::Profile),
            (Some("topic" | "to-topic" | "input-topic"), _) => Some(NameKind::Topic),
            (Some("group" | "group-id" | "application-id"), _) => Some(NameKind::Group),
            (Some("entity-name"), _) if entity_type() == Some("topics") => Some(NameKind::Topic),
            (Some("entity-name"), _) if entity_type() == Some("groups") => Some(NameKind::Group),
            (None, "why" | "produce" | "consume") if self.operands.is_empty() => Some(NameKind::Topic),
            (None, "lag") => Some(NameKind::Group),
            _ => None,
        }
    }
}

/// The thread is not joined, because a name lookup or a login cannot be interrupted.
fn fetch(endpoint: Endpoint, kind: NameKind) -> Option<Vec<String>> {
    let (sender, result) = mpsc::channel();
    let ask = move || {
        let props = endpoint.config.as_deref().map(Props::load).transpose().ok()?.unwrap_or_default();
        let settings = Settings::admin(endpoint.servers.as_deref().unwrap_or(DEFAULT_SERVER), &props).ok()?;
        let mut client = Client::new(Settings { warn_as: None, api_timeout: TIMEOUT, ..settings });
        client.reach(Some(TIMEOUT)).ok()?;
        match kind {
            NameKind::Group => {
                Some(client.list_groups(&[], &[]).ok()?.into_iter().map(|group| group.group_id).collect())
            }
            _ => Some(client.topic_names().ok()?.into_keys().collect()),
        }
    };
    std::thread::spawn(move || sender.send(ask()));
    result.recv_timeout(TIMEOUT).ok().flatten()
}

fn candidates(mut names: Vec<String>, words: &Words, typed: &str, is_bash: bool) -> Vec<String> {
    let is_plain = |c: char| c.is_alphanumeric() || "._-/".contains(c);
    names.retain(|name| {
        // A name with a leading dash would become an option. Internal topics appear once the user types an underscore.
        let is_hidden = name.starts_with('-') || (typed.is_empty() && name.starts_with("__"));
        let is_safe = !name.contains(is_unsafe_in_terminal) && (1..=NAME_BYTES_MAX).contains(&name.len());
        // A backslash escapes nothing inside quotes.
        let fits_quote = !(is_bash && words.is_quote_open) || name.chars().all(|c| is_plain(c) || c == ' ');
        name.starts_with(typed) && !is_hidden && is_safe && fits_quote
    });
    names.sort();
    names.truncate(NAMES_MAX);
    if !is_bash {
        return names;
    }
    let kept = words.kept_bytes.saturating_sub(words.last.len() - typed.len());
    let escape =
        |c: char| (!is_plain(c) && c.is_ascii() && !words.is_quote_open).then_some('\\').into_iter().chain([c]);
    names.iter().map(|name| name[kept..].chars().flat_map(escape).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostile_name_is_escaped_or_left_out() {
        let offer = |line: &str| {
            let names = ["a b", "a$(x)`y`;'z", "a\nb", "a\x1b[2J", "--delete", "__internal", "a:b:c"];
            let words = Words::split(line);
            let typed = words.last.strip_prefix("--group=").unwrap_or(&words.last);
            candidates(names.map(str::to_owned).to_vec(), &words, typed, true)
        };
        assert_eq!(offer("zwirn lag "), [r"a\ b", r"a\$\(x\)\`y\`\;\'z", r"a\:b\:c"]);
        assert_eq!(offer("zwirn lag 'a"), ["a b"]);
        assert_eq!(offer("zwirn lag --group=a:b"), [r"b\:c"]);
        assert_eq!(offer(r"zwirn lag a\:b"), [r"a\:b\:c"]);
    }

    #[test]
    fn the_position_decides_on_the_kind_of_name() {
        let kind = |line: &str| {
            let words = Words::split(line).complete;
            CommandLine::scan(crate::find(&words[0]).unwrap(), &words[1..]).next_name()
        };
        assert_eq!(kind("lag --json "), Some(NameKind::Group));
        assert_eq!(kind("topics --describe --topic "), Some(NameKind::Topic));
        assert_eq!(kind("configs --entity-type groups --entity-name "), Some(NameKind::Group));
        assert_eq!((kind("produce t "), kind("produce --key "), kind("topics --list ")), (None, None, None));
    }
}
