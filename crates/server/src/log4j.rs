//! Reads log levels as Apache Kafka's users set them: in the container images' variables or in a log4j file.

use std::fs;

use broker::{LogLevel, parts_of_logger};

/// No hand-written file is larger than this.
const FILE_MAX: u64 = 1 << 20;

/// Levels by logger name, with `root` for the root logger, and a line for the log if a file was named.
#[derive(Debug, Default, PartialEq)]
pub struct LevelSettings {
    pub levels: Vec<(String, LogLevel)>,
    pub remark: Option<String>,
}

/// Returns `None` if the environment sets no levels and names no file.
pub fn wanted(env: &dyn Fn(&str) -> Option<String>) -> Option<LevelSettings> {
    let mut wanted = LevelSettings::default();
    if let Some(path) = env("KAFKA_LOG4J_OPTS").as_deref().and_then(file_of) {
        let text = match fs::metadata(path) {
            Ok(found) if found.len() > FILE_MAX => Err("the file is too large".to_owned()),
            // Comments are often in Latin-1.
            Ok(_) => {
                fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).map_err(|e| e.to_string())
            }
            Err(error) => Err(error.to_string()),
        };
        wanted.remark = Some(match &text {
            Ok(_) => format!("{path}: the node uses only this file's levels, and logs to standard output"),
            Err(why) => format!("{path}: {why}; the node ignores this file"),
        });
        wanted.levels = levels_in(&text.unwrap_or_default());
    }
    let root = env("KAFKA_LOG4J_ROOT_LOGLEVEL").map(|level| format!("root={level}"));
    let loggers = env("KAFKA_LOG4J_LOGGERS");
    for pair in root.iter().chain(&loggers).flat_map(|list| list.split(',')) {
        wanted
            .levels
            .extend(pair.split_once('=').and_then(|(name, level)| Some((name.trim().to_owned(), of_name(level)?))));
    }
    (wanted != LevelSettings::default()).then_some(wanted)
}

/// Converts the levels to a filter in the syntax of `ZWIRN_LOG`.
pub fn filter(wanted: &LevelSettings) -> String {
    let name = |level: LogLevel| if level == LogLevel::Fatal { "off" } else { level.name() };
    let root = wanted.levels.iter().rfind(|(logger, _)| logger == "root").map_or(LogLevel::Info, |(_, level)| *level);
    let mut all = vec![name(root).to_owned()];
    let mut named: Vec<&(String, LogLevel)> = wanted.levels.iter().filter(|(logger, _)| logger != "root").collect();
    // A more specific logger comes later and so overrides its ancestors.
    named.sort_by_key(|(logger, _)| logger.len());
    for (logger, level) in named {
        all.extend(parts_of_logger(logger).map(|part| format!("{part}={}", name(*level))));
    }
    all.join(",")
}

/// The file that the JVM options name, for log4j 1 or 2.
fn file_of(options: &str) -> Option<&str> {
    let keys = ["-Dlog4j.configuration=", "-Dlog4j2.configurationFile=", "-Dlog4j.configurationFile="];
    let mut named =
        options.split_whitespace().filter_map(|option| keys.iter().find_map(|key| option.strip_prefix(key)));
    let path = named.next_back()?;
    let path = path.strip_prefix("file:").unwrap_or(path);
    // `file:///etc/…` has an empty host.
    Some(path.strip_prefix("//").unwrap_or(path))
}

fn of_name(level: &str) -> Option<LogLevel> {
    let level = level.trim().to_ascii_uppercase();
    let all = [LogLevel::Off, LogLevel::Fatal, LogLevel::Error, LogLevel::Warn, LogLevel::Info, LogLevel::Debug];
    if ["TRACE", "ALL"].contains(&level.as_str()) {
        return Some(LogLevel::Trace);
    }
    all.into_iter().find(|known| known.name() == level)
}

/// Extracts pairs of logger name and level from properties (`log4j.logger.NAME=LEVEL`, or `logger.x.name` with
/// `logger.x.level`), YAML or XML.
fn levels_in(text: &str) -> Vec<(String, LogLevel)> {
    let mut out = Vec::new();
    let (mut name, mut level) = (None::<String>, None);
    let text = text.trim_start_matches('\u{feff}');
    let is_xml = text.trim_start().starts_with('<');
    let text = if is_xml { without_xml_comments(text) } else { without_line_comments(text) };
    let separators: &[char] = if is_xml { &['<', '>', ' ', '\n', '\t', '\r'] } else { &['\n'] };
    for piece in text.split(separators).map(str::trim) {
        let (key, value) = piece.split_once(['=', ':']).unwrap_or((piece, ""));
        let key = key.trim_start_matches(['-', ' ']).trim();
        let value = value.trim().trim_matches(['"', '\'', '/']);
        // Appender names follow the first comma.
        let first = value.split(',').next().unwrap_or_default();
        if let Some(logger) = key.strip_prefix("log4j.logger.") {
            out.extend(of_name(first).map(|level| (logger.to_owned(), level)));
        } else if ["log4j.rootLogger", "rootLogger", "rootLogger.level"].contains(&key) {
            out.extend(of_name(first).map(|level| ("root".to_owned(), level)));
        } else if key.eq_ignore_ascii_case("root") {
            (name, level) = (Some("root".to_owned()), None);
        } else if key == "Logger" {
            (name, level) = (None, None);
        } else if key == "name" || key.starts_with("logger.") && key.ends_with(".name") {
            name = Some(value.to_owned());
        } else if key == "level" || key.starts_with("logger.") && key.ends_with(".level") {
            level = of_name(value);
        }
        if let (Some(logger), Some(of)) = (&name, level) {
            out.push((logger.clone(), of));
            (name, level) = (None, None);
        }
    }
    out
}

/// An unterminated comment runs to the end of the file.
fn without_xml_comments(mut text: &str) -> String {
    let mut out = String::new();
    while let Some((before, rest)) = text.split_once("<!--") {
        out.push_str(before);
        text = rest.split_once("-->").map_or("", |(_, after)| after);
    }
    out + text
}

/// Properties have only whole lines of comment. In YAML a `#` after white space begins one too.
fn without_line_comments(text: &str) -> String {
    let mut out = String::new();
    for line in text.split(['\n', '\r']).map(str::trim).filter(|line| !line.starts_with(['#', '!'])) {
        let is_property = line.find(['=', ':']).is_some_and(|at| line[at..].starts_with('='));
        // A `#` inside quotes needs no care: no level and no logger's name contains one.
        let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with([' ', '\t']));
        out.extend([&line[..comment.filter(|_| !is_property).unwrap_or(line.len())], "\n"]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_each_kind() {
        let expected = [("root".to_owned(), LogLevel::Warn), ("kafka.server.KafkaApis".to_owned(), LogLevel::Debug)];
        for text in [
            "log4j.rootLogger=WARN, stdout\nlog4j.appender.stdout=x\nlog4j.logger.kafka.server.KafkaApis=DEBUG\n",
            "rootLogger.level = warn\nlogger.a.name = kafka.server.KafkaApis\nlogger.a.level = debug\n",
            "Configuration:\n  Appenders:\n    Console:\n      name: STDOUT\n  Loggers:\n    Root:\n      level: \"WARN\"\n    \
             Logger:\n      - name: kafka.server.KafkaApis\n        level: DEBUG\n",
            "<Loggers><Root level=\"warn\"/><Logger name=\"kafka.server.KafkaApis\" level=\"debug\"/></Loggers>",
        ] {
            assert_eq!(levels_in(text), expected, "{text}");
        }
    }

    #[test]
    fn comments_neither_set_nor_hide_a_level() {
        let expected = [("root".to_owned(), LogLevel::Error), ("kafka".to_owned(), LogLevel::Warn)];
        for text in [
            "\u{feff}<!-- licence -->\n<Loggers><Root level=\"ERROR\"/><!--\n<Root level=\"TRACE\"/>\n-->\
             <!-- a --><Logger name=\"kafka\" level=\"WARN\"/><!-- <Logger name=\"kafka\" level=\"TRACE\"/>",
            "Loggers: # a=b\r\n  Root: # all\r\n    # level: TRACE\r\n    level: ERROR # quiet\r\n  Logger:\r\n    \
             - name: kafka\t# the broker\r\n      level: 'WARN' # was: TRACE\r\n",
            "\u{feff}# rootLogger.level=TRACE\nrootLogger.level=ERROR\n  ! log4j.logger.kafka=TRACE\nlog4j.logger.kafka=WARN",
        ] {
            assert_eq!(levels_in(text), expected, "{text}");
        }
    }

    #[test]
    fn variables_become_a_filter() {
        let env = |name: &str| match name {
            "KAFKA_LOG4J_ROOT_LOGLEVEL" => Some("ERROR".to_owned()),
            "KAFKA_LOG4J_LOGGERS" => Some("kafka.server=WARN,kafka.server.KafkaApis=TRACE,other=INFO".to_owned()),
            _ => None,
        };
        let filter = filter(&wanted(&env).unwrap());
        assert!(filter.starts_with("ERROR,"), "{filter}");
        let last =
            |part: &str| filter.split(',').rfind(|pair| pair.starts_with(&format!("{part}="))).map(str::to_owned);
        assert_eq!(last("broker::handlers").as_deref(), Some("broker::handlers=TRACE"));
        assert_eq!(last("broker::replicas").as_deref(), Some("broker::replicas=WARN"));
        assert_eq!(wanted(&|_| None), None);
    }
}
