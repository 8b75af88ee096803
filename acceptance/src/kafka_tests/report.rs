//! Parses JUnit's reports and matches failures against `acceptance/kafka-tests/known.txt`.

use std::fs;
use std::path::Path;

#[derive(Debug, PartialEq)]
pub struct Test {
    /// The class without its package, `#`, the method, and the repetition.
    pub name: String,
    pub outcome: Outcome,
}

#[derive(Debug, PartialEq)]
pub enum Outcome {
    Passed,
    /// The test found that it does not apply.
    Skipped,
    Failed {
        message: String,
        /// The failure, with all causes and their stack traces.
        text: String,
    },
}

/// Parses JUnit's XML. One program always writes it with one tag per line, so no XML parser is needed.
pub fn tests(xml: &str) -> Vec<Test> {
    xml.split("\n<testcase ").skip(1).map(test).collect()
}

fn test(case: &str) -> Test {
    let attribute = |text: &str, name: &str| {
        let value = text.split_once(&format!("{name}=\"")).and_then(|(_, rest)| rest.split_once('"'));
        unescaped(value.map(|(value, _)| value).unwrap_or_default())
    };
    let class = attribute(case, "classname");
    let name = attribute(case, "name");
    let (method, rest) = name.split_once('(').unwrap_or((&name, ""));
    let repetition = rest.split_once(')').map(|(_, repetition)| repetition).unwrap_or_default();
    let name = format!("{}#{method}{repetition}", class.rsplit('.').next().unwrap_or_default());
    let result = case.lines().nth(1).unwrap_or_default();
    let outcome = if result.starts_with("<skipped") {
        Outcome::Skipped
    } else if result.starts_with("<failure") || result.starts_with("<error") {
        let text = case.split("\n<system-out>").next().unwrap_or_default().to_owned();
        let message = attribute(result, "message");
        let message = if message.is_empty() { attribute(result, "type") } else { message };
        Outcome::Failed { message: message.lines().next().unwrap_or_default().to_owned(), text }
    } else {
        Outcome::Passed
    };
    Test { name, outcome }
}

fn unescaped(text: &str) -> String {
    let characters = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&#10;", "\n"), ("&amp;", "&")];
    characters.iter().fold(text.to_owned(), |text, (escaped, character)| text.replace(escaped, character))
}

/// Failures that are known or unrelated to Zwirn, each with its reason.
#[derive(Default)]
pub struct KnownFailures(Vec<(String, String)>);

impl KnownFailures {
    pub fn read(path: &Path) -> Result<KnownFailures, String> {
        let text = fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        KnownFailures::parse(&text).map_err(|line| format!("{}: no two spaces before a reason: {line}", path.display()))
    }

    fn parse(text: &str) -> Result<KnownFailures, &str> {
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let entry = |line| {
            let (what, reason) = str::split_once(line, "  ").ok_or(line)?;
            Ok((what.to_owned(), reason.trim().to_owned()))
        };
        lines.map(entry).collect::<Result<_, _>>().map(KnownFailures)
    }

    /// Returns the reason if the list names the test, in any repetition, or a text that its failure contains.
    pub fn reason(&self, test: &Test) -> Option<&str> {
        self.0.iter().find(|(what, _)| explains(what, test)).map(|(_, reason)| reason.as_str())
    }

    /// Returns the entries that explain no failure although their test has passed. If `tests` is the whole suite, that
    /// includes texts and the names of tests that do not exist. A reason with "sometimes" marks a test that may pass.
    pub fn stale(&self, tests: &[Test], is_whole_suite: bool) -> Vec<&str> {
        let has_passed = |what: &str| tests.iter().any(|test| test.outcome == Outcome::Passed && method(test) == what);
        let is_stale = |what: &&str| (is_whole_suite || has_passed(what)) && !tests.iter().any(|t| explains(what, t));
        let certain = self.0.iter().filter(|(_, reason)| !reason.contains("sometimes"));
        certain.map(|(what, _)| what.as_str()).filter(is_stale).collect()
    }
}

/// Returns a test's name without the repetition.
fn method(test: &Test) -> &str {
    test.name.split('[').next().unwrap_or_default()
}

fn explains(entry: &str, test: &Test) -> bool {
    let Outcome::Failed { text, .. } = &test.outcome else { return false };
    if entry.contains('#') { entry == method(test) } else { text.contains(entry) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = r#"<testsuite name="JUnit Jupiter" tests="3">
<testcase name="testGood(String)[2]" classname="a.b.SomeTest" time="1.0">
<system-out><![CDATA[
unique-id: no matter
]]></system-out>
</testcase>
<testcase name="testBad()" classname="a.b.SomeTest" time="0.7">
<failure message="expected: &lt;1&gt; but was: &lt;2&gt;" type="x.AssertionFailedError"><![CDATA[x.AssertionFailedError: expected
	at a.b.SomeTest
Caused by: NOT-IN-THIS-JVM Log.roll
]]></failure>
<system-out><![CDATA[STREAMS]]></system-out>
</testcase>
<testcase name="testLater()" classname="a.b.SomeTest" time="0">
<skipped/>
</testcase>
"#;

    #[test]
    fn a_report_is_read() {
        let tests = tests(XML);
        let names: Vec<&str> = tests.iter().map(|test| test.name.as_str()).collect();
        assert_eq!(names, ["SomeTest#testGood[2]", "SomeTest#testBad", "SomeTest#testLater"]);
        assert_eq!((&tests[0].outcome, &tests[2].outcome), (&Outcome::Passed, &Outcome::Skipped));
        let Outcome::Failed { message, .. } = &tests[1].outcome else { panic!("{:?}", tests[1]) };
        assert_eq!(message, "expected: <1> but was: <2>");
    }

    #[test]
    fn a_failure_is_known_by_its_test_or_by_its_text() {
        let tests = tests(XML);
        let reason = |known| KnownFailures::parse(known).expect("well formed").reason(&tests[1]).map(str::to_owned);
        assert_eq!(reason("# why\nSomeTest#testBad  as it is"), Some("as it is".to_owned()));
        assert_eq!(reason("NOT-IN-THIS-JVM  inside"), Some("inside".to_owned()));
        assert_eq!(reason("SomeTest#testB  another\nSTREAMS  only printed"), None);
    }

    #[test]
    fn an_entry_that_explains_no_failure_is_stale() {
        let text = "SomeTest#testGood  a\nSomeTest#testBad  b\nOther#test  c\nNO-SUCH-TEXT  d\nOther#racy  sometimes";
        let known = KnownFailures::parse(text).expect("well formed");
        assert_eq!(known.stale(&tests(XML), false), ["SomeTest#testGood"]);
        assert_eq!(known.stale(&tests(XML), true), ["SomeTest#testGood", "Other#test", "NO-SUCH-TEXT"]);
    }
}
