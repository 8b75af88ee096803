//! `kafka-metadata-shell`: browses a metadata snapshot or segment like a file system. It only reads, so it is safe
//! while the node is running.

mod tree;

use std::path::Path;

use self::tree::Node;
use crate::storage::check::Cluster;
use crate::terminal::{Terminal, printable};

pub(crate) const HELP: &str = "\
zwirn metadata-shell --snapshot FILE [command…]

Shows what the metadata log says of a cluster, as files and directories. With a command it runs that one and ends, else it
asks for commands.

  --snapshot, -s FILE    a .checkpoint or .log file of __cluster_metadata-0, or that directory with all it has

Examples:
  zwirn metadata-shell -s data/__cluster_metadata-0/00000000000000000000.log ls /image
  zwirn metadata-shell -s data/__cluster_metadata-0 cat '/image/topics/byName/orders/*'
";

const COMMANDS: &[(&str, &str)] = &[
    ("cat", "Show the contents of metadata files."),
    ("cd", "Set the current working directory."),
    ("exit", "Exit the metadata shell."),
    ("find", "Search for nodes in the directory hierarchy."),
    ("help", "Display this help message."),
    ("history", "Print command history."),
    ("ls", "List metadata nodes."),
    ("man", "Show the help text for a specific command."),
    ("pwd", "Print the current working directory."),
    ("tree", "Show the contents of metadata nodes in a tree structure."),
];

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let (file, command) = match args {
        [option, file, command @ ..] if option == "--snapshot" || option == "-s" => (file.as_str(), command),
        [first, command @ ..] if first.starts_with("--snapshot=") => (&first["--snapshot=".len()..], command),
        [help] if help == "--help" || help == "-h" => {
            let _ = terminal.out.write_all(HELP.as_bytes());
            return 0;
        }
        _ => {
            let _ = terminal.err.write_all(HELP.as_bytes());
            return 1;
        }
    };
    let cluster = match Cluster::of_path(Path::new(file)) {
        Ok(cluster) => cluster,
        Err(why) => {
            terminal.error(format_args!("Error: {file}: {why}"));
            return 1;
        }
    };
    let mut shell = Shell { root: tree::of(&cluster), here: Vec::new(), history: Vec::new() };
    if !command.is_empty() {
        shell.run(command, terminal);
        return 0;
    }
    terminal.line("[ Kafka Metadata Shell ]");
    let mut lines = crate::files::lines(std::io::stdin().lock());
    loop {
        let _ = write!(terminal.out, ">> ").and_then(|()| terminal.out.flush());
        let Some(line) = lines.next().map(|line| metadata::config::decode_text(&line)) else { return 0 };
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        if !words.is_empty() {
            shell.history.push(line);
            if !shell.run(&words, terminal) {
                return 0;
            }
        }
    }
}

struct Shell {
    root: Node,
    here: Vec<String>,
    history: Vec<String>,
}

/// A node and its path components.
type Found<'a> = (Vec<&'a str>, &'a Node);

impl Shell {
    /// Runs one command and returns false on `exit`.
    fn run(&mut self, words: &[String], terminal: &mut Terminal<'_>) -> bool {
        let Some((command, args)) = words.split_first() else { return true };
        let here = [".".to_owned()];
        let paths = if args.is_empty() { &here } else { args };
        match command.as_str() {
            "exit" => return false,
            "pwd" => terminal.line(format_args!("/{}", self.here.join("/"))),
            "help" => {
                terminal.line("Welcome to the Apache Kafka metadata shell.\n");
                COMMANDS.iter().for_each(|(name, about)| terminal.line(format_args!("  {name:<10}{about}")));
            }
            "man" => match COMMANDS.iter().find(|(name, _)| args.first().is_some_and(|arg| arg == name)) {
                Some((name, about)) => terminal.line(format_args!("{name}: {about}")),
                None => terminal.line("man: name a command; help lists them."),
            },
            "history" => {
                let count = args.first().and_then(|arg| arg.parse().ok()).unwrap_or(usize::MAX);
                let from = self.history.len().saturating_sub(count);
                for (i, line) in self.history.iter().enumerate().skip(from) {
                    terminal.line(format_args!("{:>5}  {line}", i + 1));
                }
            }
            "cd" => self.change_dir(args, terminal),
            "ls" => self.list(paths, terminal),
            "cat" | "tree" if args.is_empty() => terminal.line(format_args!("{command}: name a path.")),
            "cat" | "tree" | "find" => {
                for path in paths {
                    let found = self.find(path);
                    if found.is_empty() {
                        terminal.line(format_args!("{command}: {path}: No such file or directory."));
                    }
                    for (_, node) in found {
                        match (command.as_str(), node) {
                            ("find", node) => print_paths(path, node, terminal),
                            ("cat", Node::Dir(_)) => terminal.line(format_args!("cat: {path}: Is a directory")),
                            (_, node) => print(node, 0, terminal),
                        }
                    }
                }
            }
            _ => terminal.line(format_args!("No such command {command}. help lists all.")),
        }
        true
    }

    fn change_dir(&mut self, args: &[String], terminal: &mut Terminal<'_>) {
        let path = args.first().map_or("/", String::as_str);
        let found = self.find(path);
        match found.as_slice() {
            [] => terminal.line(format_args!("cd: {path}: no such file or directory.")),
            [(_, Node::File(_)), ..] => terminal.line(format_args!("cd: {path}: not a directory.")),
            [(names, Node::Dir(_)), ..] => {
                let names = names.iter().map(|name| (*name).to_owned()).collect();
                self.here = names;
            }
        }
    }

    /// Lists files first and then each directory's entries, under a heading if there is more than one target.
    fn list(&self, paths: &[String], terminal: &mut Terminal<'_>) {
        let (mut files, mut dirs) = (Vec::new(), Vec::new());
        for path in paths {
            let found = self.find(path);
            if found.is_empty() {
                terminal.line(format_args!("ls: {path}: no such file or directory."));
            }
            for (names, node) in found {
                let name = names.last().copied().unwrap_or("/");
                match node {
                    Node::File(_) => files.push(name),
                    Node::Dir(entries) => dirs.push((name, entries)),
                }
            }
        }
        files.iter().for_each(|name| terminal.row(name));
        let with_names = !files.is_empty() || dirs.len() > 1;
        for (at, (name, entries)) in dirs.into_iter().filter(|(_, entries)| !entries.is_empty()).enumerate() {
            if with_names {
                let gap = if at > 0 || !files.is_empty() { "\n" } else { "" };
                terminal.line(format_args!("{gap}{}:", printable(name)));
            }
            entries.keys().for_each(|name| terminal.row(name));
        }
    }

    /// Expands a path, whose components may contain `*`, `?` and `{a,b}`.
    fn find(&self, path: &str) -> Vec<Found<'_>> {
        let mut found: Vec<Found<'_>> = vec![(Vec::new(), &self.root)];
        let here = self.here.iter().map(String::as_str).filter(|_| !path.starts_with('/'));
        for part in here.chain(path.split('/')).filter(|part| !part.is_empty() && *part != ".") {
            let mut next: Vec<Found<'_>> = Vec::new();
            for (names, node) in found {
                match (part, node) {
                    ("..", _) => {
                        let above = &names[..names.len().saturating_sub(1)];
                        next.extend(self.at(above).map(|node| (above.to_vec(), node)));
                    }
                    (_, Node::File(_)) => {}
                    (_, Node::Dir(entries)) => {
                        // An exact match wins, even if the name contains glob characters.
                        let exact = entries.get_key_value(part).into_iter();
                        let fitting = entries.iter().filter(|_| !entries.contains_key(part));
                        let all = exact.chain(fitting.filter(|(name, _)| fits(part, name)));
                        next.extend(all.map(|(name, node)| ([names.as_slice(), &[name.as_str()]].concat(), node)));
                    }
                }
            }
            found = next;
        }
        found
    }

    fn at(&self, names: &[&str]) -> Option<&Node> {
        names.iter().try_fold(&self.root, |node, name| match node {
            Node::Dir(entries) => entries.get(*name),
            Node::File(_) => None,
        })
    }
}

fn print_paths(path: &str, node: &Node, terminal: &mut Terminal<'_>) {
    terminal.row(path);
    if let Node::Dir(entries) = node {
        for (name, node) in entries {
            print_paths(&format!("{}/{name}", path.trim_end_matches('/')), node, terminal);
        }
    }
}

fn print(node: &Node, depth: usize, terminal: &mut Terminal<'_>) {
    let indent = depth * 2;
    match node {
        Node::File(text) => terminal.line(format_args!("{:indent$}{text}", "")),
        Node::Dir(entries) => {
            for (name, node) in entries {
                terminal.row(format_args!("{:indent$}{name}:", ""));
                print(node, depth + 1, terminal);
            }
        }
    }
}

fn fits(pattern: &str, name: &str) -> bool {
    let Some(first) = pattern.chars().next() else { return name.is_empty() };
    let rest = &pattern[first.len_utf8()..];
    match first {
        // Consecutive stars are collapsed to avoid exponential backtracking.
        '*' if rest.starts_with('*') => fits(rest, name),
        '*' => name.char_indices().map(|(at, _)| at).chain([name.len()]).any(|at| fits(rest, &name[at..])),
        '{' if rest.contains('}') => {
            let (choices, rest) = rest.split_once('}').unwrap_or_default();
            choices.split(',').any(|choice| name.strip_prefix(choice).is_some_and(|name| fits(rest, name)))
        }
        _ => {
            let mut letters = name.chars();
            letters.next().is_some_and(|letter| first == '?' || first == letter) && fits(rest, letters.as_str())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns() {
        for pattern in ["*", "or*s", "order?", "{bills,orders}", "o*{x,r}s", "***s"] {
            assert!(fits(pattern, "orders"), "{pattern}");
        }
        for pattern in ["order", "?", "{a,b}", "*x", "ordersx"] {
            assert!(!fits(pattern, "orders"), "{pattern}");
        }
    }

    #[test]
    fn paths() {
        let file = |text: &str| Node::File(text.to_owned());
        let dir = |entries: Vec<(&str, Node)>| {
            Node::Dir(entries.into_iter().map(|(name, node)| (name.to_owned(), node)).collect())
        };
        let topics = dir(vec![("a", dir(vec![("0", file("zero")), ("1", file("one"))])), ("b*", dir(vec![]))]);
        let mut shell = Shell { root: dir(vec![("topics", topics)]), here: Vec::new(), history: Vec::new() };
        let mut run = |line: &str| {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            shell.run(&words, &mut Terminal { out: &mut out, err: &mut err });
            String::from_utf8(out).unwrap()
        };
        assert_eq!(run("ls"), "topics\n");
        assert_eq!(run("cat /topics/*/1"), "one\n");
        assert_eq!(run("cd topics/a"), "");
        assert_eq!(run("cat 0 ../a/1 2"), "zero\none\ncat: 2: No such file or directory.\n");
        assert_eq!(run("ls .. 0"), "0\n\ntopics:\na\nb*\n");
        assert_eq!(run("find /topics/b*"), "/topics/b*\n");
        assert_eq!(run("tree /topics"), "a:\n  0:\n    zero\n  1:\n    one\nb*:\n");
    }
}
