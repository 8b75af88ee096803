//! The security layer negotiation of GSSAPI (RFC 4752), and the mapping of Kerberos principals to user names
//! (`sasl.kerberos.principal.to.local.rules`). The system's library does the authentication.

use std::fmt;

use crate::java_regex::{Pattern, Replacement};
use crate::mapping::Case;

/// Messages are neither signed nor encrypted after the login: TLS does that.
const NO_LAYER: u8 = 1;
/// One byte for the layer, and three for its maximum message size.
const CHOICE_BYTES: usize = 4;

/// The server's offer.
pub const OFFER: [u8; CHOICE_BYTES] = [NO_LAYER, 0, 0, 0];
/// The client's choice.
pub const CHOICE: [u8; CHOICE_BYTES] = OFFER;

/// Checks on the client that the server allows no security layer.
pub fn check_offer(message: &[u8]) -> Result<(), &'static str> {
    match message {
        [layers, _, _, _] if layers & NO_LAYER != 0 => Ok(()),
        [_, _, _, _] => Err("the peer requires a SASL security layer, which Kafka does not use"),
        _ => Err("the offer of security layers does not have four bytes"),
    }
}

/// Checks the client's choice on the server. An authorization id may follow it, which Zwirn ignores as Apache Kafka
/// does.
pub fn check_choice(message: &[u8]) -> Result<(), &'static str> {
    match message.first_chunk::<CHOICE_BYTES>() {
        Some([NO_LAYER, ..]) => Ok(()),
        Some(_) => Err("the peer requires a SASL security layer, which Kafka does not use"),
        None => Err("the choice of a security layer is too short"),
    }
}

/// `service/host@REALM` or `name@REALM`.
struct Name<'a> {
    name: &'a str,
    host: Option<&'a str>,
    realm: &'a str,
}

impl<'a> Name<'a> {
    fn parse(text: &'a str) -> Option<Name<'a>> {
        // A backslash escapes a separator, and such names are rejected.
        let (names, realm) = text.split_once('@').filter(|_| !text.contains('\\'))?;
        let (name, host) = names.split_once('/').map_or((names, None), |(name, host)| (name, Some(host)));
        let is_plain = |part: &str| !part.contains(['/', '@']);
        let parts = [name, host.unwrap_or_default(), realm];
        (!name.is_empty() && parts.into_iter().all(is_plain)).then_some(Name { name, host, realm })
    }

    /// The realm comes first, as `$0` in a rule.
    fn parts(&self) -> Vec<&'a str> {
        [self.realm, self.name].into_iter().chain(self.host.filter(|host| !host.is_empty())).collect()
    }
}

/// The first rule that matches a principal gives its user name.
#[derive(Debug)]
pub struct ShortNames(Vec<Rule>);

enum Rule {
    /// A principal of the default realm gets its first component.
    Default,
    NameRule(Box<NameRule>),
}

/// `RULE:[parts:format](is)s/from/to/`
struct NameRule {
    /// The number of components that a principal must have, without its realm.
    parts: usize,
    format: Vec<Piece>,
    is: Option<Pattern>,
    replace: Option<Replace>,
    case: Case,
}

#[derive(Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    Part(usize),
}

struct Replace {
    from: Pattern,
    to: Replacement,
    is_global: bool,
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rule::Default => "DEFAULT",
            Rule::NameRule(_) => "RULE",
        })
    }
}

impl ShortNames {
    /// Parses `DEFAULT` and `RULE:[n:format](pattern)s/pattern/replacement/g`, separated by commas. A rule may end with
    /// `/L` or `/U`.
    pub fn parse(text: &str) -> Result<ShortNames, String> {
        let rules = text.split(',').map(str::trim).map(|rule| match rule.strip_prefix("RULE:") {
            None if rule == "DEFAULT" => Ok(Rule::Default),
            None => Err(format!("{rule:?} is neither DEFAULT nor RULE:[n:format](pattern)s/pattern/replacement/g")),
            Some(made) => {
                NameRule::parse(made).map(Box::new).map(Rule::NameRule).map_err(|why| format!("the rule {rule} {why}"))
            }
        });
        rules.collect::<Result<_, _>>().map(ShortNames)
    }

    /// Returns a principal's user name. An error is meant for the log.
    pub fn apply(&self, principal: &str, own_realm: &str) -> Result<String, &'static str> {
        let name = Name::parse(principal).ok_or("the principal has more components than a service and a host")?;
        let parts = name.parts();
        let made = self.0.iter().find_map(|rule| match rule {
            Rule::Default => (name.realm == own_realm).then(|| Ok((name.name.to_owned(), Case::Kept))),
            Rule::NameRule(rule) => Some(rule.apply(&parts).transpose()?.map(|made| (made, rule.case))),
        });
        match made.transpose()? {
            None => Err("no rule of sasl.kerberos.principal.to.local.rules matches the principal"),
            Some((made, _)) if made.is_empty() || made.contains(['/', '@']) => {
                Err("the result of sasl.kerberos.principal.to.local.rules is not a simple name")
            }
            Some((made, case)) => Ok(case.of(made)),
        }
    }
}

impl NameRule {
    fn parse(text: &str) -> Result<NameRule, String> {
        let head = text.strip_prefix('[').and_then(|text| text.split_once(']'));
        let (head, mut rest) = head.ok_or("does not begin with [n:format]")?;
        let (parts, format) = head.split_once(':').ok_or("does not begin with [n:format]")?;
        let parts: usize = parts.parse().map_err(|_| "lacks the number of components")?;
        let format = pieces(format, parts)?;
        let mut is = None;
        if let Some((pattern, after)) = rest.strip_prefix('(').and_then(|rest| rest.split_once(')')) {
            (is, rest) = (Some(compile(pattern)?), after);
        }
        let mut replace = None;
        if let Some(text) = rest.strip_prefix("s/") {
            let mut parts = text.splitn(3, '/');
            let (Some(from), Some(to), Some(after)) = (parts.next(), parts.next(), parts.next()) else {
                return Err("has s/pattern/replacement without its last slash".to_owned());
            };
            let from = compile(from)?;
            // Kafka notices an invalid replacement only when a client logs in.
            let to = from.replacement(to, false).map_err(|why| format!("is invalid: {why}"))?;
            let after_g = after.strip_prefix('g');
            replace = Some(Replace { from, to, is_global: after_g.is_some() });
            rest = after_g.unwrap_or(after);
        }
        let case = match rest.strip_prefix('/').unwrap_or(rest) {
            "" => Case::Kept,
            "L" => Case::Lower,
            "U" => Case::Upper,
            other => return Err(format!("has {other:?} at its end, where L or U may be")),
        };
        Ok(NameRule { parts, format, is, replace, case })
    }

    fn apply(&self, parts: &[&str]) -> Result<Option<String>, &'static str> {
        if parts.len() != self.parts + 1 {
            return Ok(None);
        }
        let pieces = self.format.iter().map(|piece| match piece {
            Piece::Text(text) => text.as_str(),
            Piece::Part(at) => parts[*at],
        });
        let text: String = pieces.collect();
        if !self.is.as_ref().map_or(Ok(true), |is| is.matches(&text))? {
            return Ok(None);
        }
        match &self.replace {
            Some(Replace { from, to, is_global }) => from.replace(&text, to, *is_global).map(Some),
            None => Ok(Some(text)),
        }
    }
}

fn compile(pattern: &str) -> Result<Pattern, String> {
    Pattern::compile(pattern).map_err(|why| format!("has an invalid pattern: {why}"))
}

/// `$0` is the realm, `$1` the first part of a name.
fn pieces(format: &str, parts: usize) -> Result<Vec<Piece>, String> {
    let mut texts = format.split('$');
    let mut pieces = vec![Piece::Text(texts.next().unwrap_or_default().to_owned())];
    for text in texts {
        let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let part = text[..digits].parse().ok().filter(|part| *part <= parts);
        pieces.push(Piece::Part(part.ok_or("has a $ without the number of a part that the name has")?));
        pieces.push(Piece::Text(text[digits..].to_owned()));
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results are those of Apache Kafka 4.3.1.
    #[test]
    fn principals_are_called_as_kafka_calls_them() {
        for (rules, principal, called) in [
            ("DEFAULT", "alice@R", Some("alice")),
            ("DEFAULT", "kafka/h@R", Some("kafka")),
            ("DEFAULT", "a/@R", Some("a")),
            ("DEFAULT", "alice@X", None),
            ("DEFAULT", "a/b/c@R", None),
            ("DEFAULT", "a@b@R", None),
            ("RULE:[1:$1]", "alice@X", Some("alice")),
            ("RULE:[1:$1]", "a/b@X", None),
            ("RULE:[1:$1@$0](.*@X)s/@.*//", "alice@X", Some("alice")),
            ("RULE:[1:$1@$0](.*@X)s/@.*//", "alice@R", None),
            ("RULE:[1:$1@$0](.*@X)s/@.*///L", "ALICE@X", Some("alice")),
            ("RULE:[1:$1@$0](.*@X)s/@.*//g/U", "alice@X", Some("ALICE")),
            ("RULE:[2:$1-$2]L", "A/B@X", Some("a-b")),
            ("RULE:[2:$1$2]s/a/b/", "aa/a@X", Some("baa")),
            ("RULE:[2:$1$2]s/(a)/$1x/g", "aa/a@X", Some("axaxax")),
            ("RULE:[1:$1@$0]", "a@X", None),
            ("RULE:[1:$1]()", "a@X", None),
            ("RULE:[1:$1](b)s/a/b/, DEFAULT", "a@R", Some("a")),
            ("RULE:[1:$1]s/x*/-/g", "abxc@R", Some("-a-b--c-")),
            ("RULE:[1:$1]s/b$/\\$/g", "ab@R", Some("a$")),
            ("RULE:[1:$1]s/A/É/L", "Ab@R", Some("éb")),
            ("RULE:[2:$1](kafka)s/.*/admin/g", "kafka/h@R", Some("adminadmin")),
            ("RULE:[1:$1]s/(?<first>\\w)\\.(?=\\w)/${first}/", "a.b@R", Some("ab")),
            ("RULE:[1:$1]s//x/", "ab@R", Some("xab")),
            ("RULE:[1:$1]s/a/b//", "ab@R", Some("bb")),
        ] {
            let names = ShortNames::parse(rules).expect(rules);
            assert_eq!(names.apply(principal, "R").ok().as_deref(), called, "{principal} by {rules}");
        }
        // An escaped slash does not start a host.
        assert!(ShortNames::parse("DEFAULT").expect("valid").apply("a\\/b@R", "R").is_err());
    }

    #[test]
    fn malformed_rules_are_refused() {
        for rules in [
            "",
            "default",
            "DEFAULTx",
            "RULE:[:$1]",
            "RULE:[1:$3]",
            "RULE:[1:$]",
            "RULE:[1:x$$1]",
            "RULE:[99999999999999999999999:$1]",
            "RULE:[1:$1]s/a/b",
            "RULE:[1:$1]s/a/$2/",
            "RULE:[1:$1]X",
            "RULE:[1:$1](a|(b))s/a/b/",
            "RULE:[1:$1@$0](.*)s/@.*//U/",
        ] {
            assert!(ShortNames::parse(rules).is_err(), "{rules}");
        }
    }

    #[test]
    fn no_security_layer_is_negotiated() {
        assert_eq!(check_offer(&OFFER), Ok(()));
        assert_eq!(check_offer(&[7, 1, 0, 0]), Ok(()));
        assert!(check_offer(&[6, 1, 0, 0]).is_err() && check_offer(&[1, 0, 0]).is_err());
        assert_eq!((check_choice(&CHOICE), check_choice(b"\x01\0\0\0alice@R")), (Ok(()), Ok(())));
        assert!(check_choice(b"\x02\x01\0\0").is_err() && check_choice(b"\x01\0\0").is_err());
    }
}
