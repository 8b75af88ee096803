//! Makes the commands that a tool recommends reach the same cluster. Without the options that chose it, they would go to the default one.

use std::io::{self, Write};

use super::CommandLine;
use crate::terminal::printable;

const START: &str = "`zwirn ";

/// Returns an option as a shell reads it, after a space.
pub(crate) fn shell_option(long: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    match value.chars().all(|c| c.is_ascii_alphanumeric() || "._-:/,".contains(c)) {
        true => format!(" --{long}{separator}{value}"),
        false => format!(" --{long}{separator}'{}'", printable(value).replace('\'', r"'\''")),
    }
}

/// Adds `options` to each command in backticks that contacts a cluster and names none.
pub(super) struct AdviceWriter<'a> {
    pub inner: &'a mut dyn Write,
    pub options: &'a str,
}

impl AdviceWriter<'_> {
    fn complete(&self, mut rest: &str) -> String {
        let mut text = String::new();
        while let Some((before, after)) = rest.split_once(START) {
            let Some(end) = after.find('`') else { break };
            let words: Vec<String> = after[..end].split(' ').map(str::to_owned).collect();
            let line = crate::find(&words[0]).map(|tool| CommandLine::scan(tool, &words[1..]));
            let line = line
                .filter(|line| !line.wants_help && line.address_option().is_some() && line.given_servers().is_none());
            // A mirror's command without a name is only mentioned, and cannot be run.
            let line = line.filter(|line| line.tool.name != "mirror" || !line.operands.is_empty());
            let needs_broker = |line: &CommandLine<'_>| {
                self.options.contains(" --bootstrap-controller ")
                    && line.known.iter().all(|option| option.long != "bootstrap-controller")
            };
            let options = line
                .map_or("", |line| if needs_broker(&line) { " --bootstrap-server BROKER:PORT" } else { self.options });
            text.extend([before, START, &after[..end], options, "`"]);
            rest = &after[end + 1..];
        }
        text + rest
    }
}

impl Write for AdviceWriter<'_> {
    /// [`crate::terminal::Terminal`] writes the text of a line in one piece.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match std::str::from_utf8(bytes) {
            Ok(text) if text.contains(START) => {
                self.inner.write_all(self.complete(text).as_bytes()).map(|()| bytes.len())
            }
            _ => self.inner.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_would_reach_another_cluster_get_the_options() {
        let complete = |text: &str| AdviceWriter { inner: &mut io::sink(), options: " --profile p" }.complete(text);
        assert_eq!(
            complete("Run `zwirn cluster unregister --id 3` or `zwirn why --group g`."),
            "Run `zwirn cluster unregister --id 3 --profile p` or `zwirn why --group g --profile p`."
        );
        let of_controller = AdviceWriter { inner: &mut io::sink(), options: " --bootstrap-controller c:1" };
        assert_eq!(
            of_controller.complete("`zwirn why` or `zwirn rebalance`"),
            "`zwirn why --bootstrap-controller c:1` or `zwirn rebalance --bootstrap-server BROKER:PORT`"
        );
        let unchanged =
            "`zwirn dev`, `zwirn storage info`, `zwirn topics --help`, `zwirn why --bootstrap-server a:1`, `zwirn why";
        assert_eq!(complete(unchanged), unchanged);
    }
}
