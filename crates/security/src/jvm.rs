//! The system properties that Apache Kafka's JVM would get from the environment.

use std::collections::BTreeMap;

/// The variables that carry JVM options. A later one overrides an earlier one. `kafka-run-class.sh` passes the middle
/// ones on the command line, and the JVM itself reads the others.
pub const OPTION_VARIABLES: [&str; 10] = [
    "JAVA_TOOL_OPTIONS",
    "JDK_JAVA_OPTIONS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_JMX_OPTS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_OPTS",
    "EXTRA_ARGS",
    "_JAVA_OPTIONS",
];

/// Returns the `-Dname=value` options of all [`OPTION_VARIABLES`], and the default of `user.home`.
pub fn system_properties(env: &dyn Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let options = OPTION_VARIABLES.iter().filter_map(|name| Some(split(&env(name)?, name.contains("JAVA_")))).flatten();
    let property = |option: String| {
        let property = option.strip_prefix("-D")?;
        let (name, value) = property.split_once('=').unwrap_or((property, ""));
        Some((name.to_owned(), value.to_owned()))
    };
    let home = env("HOME").map(|home| ("user.home".to_owned(), home));
    home.into_iter().chain(options.filter_map(property)).collect()
}

/// Splits options at white space. The JVM honours quotes in its own variables; a shell that expands a variable does not.
fn split(text: &str, honours_quotes: bool) -> Vec<String> {
    let (mut options, mut option, mut quote) = (Vec::new(), String::new(), None);
    for c in text.chars() {
        match c {
            _ if quote == Some(c) => quote = None,
            '"' | '\'' if honours_quotes && quote.is_none() => quote = Some(c),
            _ if c.is_whitespace() && quote.is_none() => options.push(std::mem::take(&mut option)),
            _ => option.push(c),
        }
    }
    options.push(option);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_come_from_every_variable_and_the_last_one_wins() {
        let env = BTreeMap::from([
            ("JAVA_TOOL_OPTIONS", "-Da=tool -Dpath=\"/a b/jaas.conf\" '-Dhosts=x|y'"),
            ("KAFKA_HEAP_OPTS", "-Xmx1g -Da=heap -Db=heap"),
            ("KAFKA_JVM_PERFORMANCE_OPTS", "-Db=performance\n-Dflag"),
            ("KAFKA_OPTS", "-Da=kafka -Dname=o'brien -Dc=="),
            ("OTHER", "-Da=other"),
        ]);
        let properties = system_properties(&|name| env.get(name).map(|value| (*value).to_owned()));
        let found: Vec<String> = properties.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        assert_eq!(
            found,
            ["a:kafka", "b:performance", "c:=", "flag:", "hosts:x|y", "name:o'brien", "path:/a b/jaas.conf"]
        );
    }
}
