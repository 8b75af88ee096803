//! The query parameters of each route. A misspelt, malformed or contradictory one would silently change what a request means,
//! so the API refuses it.

use crate::api::{ApiError, Result};
use crate::request::Request;

#[derive(Clone, Copy)]
enum Kind {
    Text,
    /// A partition, a node id or a count.
    Count,
    /// An offset or a time.
    Long,
    Flag,
}

use Kind::{Count, Flag, Long, Text};

type Accepted = &'static [(&'static str, Kind)];

const KEY_FORMAT: (&str, Kind) = ("key_format", Text);
const VALUE_FORMAT: (&str, Kind) = ("value_format", Text);
/// Some clients add this parameter to defeat caches.
const CACHE_BUSTER: &str = "_";
/// A request may have only one name of each set.
const EXCLUSIVE: [&[&str]; 2] = [&["offset", "time"], &["cursor", "after"]];
/// A search takes these in its body too.
const POSITIONS: [&str; 2] = ["cursor", "after"];

fn of_query(path: &[&str]) -> Accepted {
    match path {
        ["load"] => &[("topic", Text), ("q", Text), ("node", Count), ("top", Count)],
        ["topics"] => &[("q", Text), ("degraded", Flag)],
        ["topics", _] => &[("from", Count)],
        ["topics", _, "search"] => &[
            ("q", Text),
            ("key", Text),
            ("field", Text),
            ("from", Long),
            ("to", Long),
            ("partition", Count),
            ("offset", Long),
            ("limit", Count),
            ("cursor", Text),
            ("after", Text),
            ("order", Text),
            KEY_FORMAT,
            VALUE_FORMAT,
        ],
        ["topics", _, "records"] => &[
            ("partition", Count),
            ("offset", Long),
            ("time", Long),
            ("q", Text),
            ("limit", Count),
            KEY_FORMAT,
            VALUE_FORMAT,
        ],
        ["topics", _, "records", _, _] => &[KEY_FORMAT, VALUE_FORMAT],
        ["topics", _, "groups"] => &[("partition", Count), ("offset", Long)],
        ["groups" | "mirrors"] => &[("topic", Text), ("q", Text)],
        ["why"] => &[("topic", Text), ("node", Count), ("group", Text), ("limit", Count)],
        _ => &[],
    }
}

pub fn check_query(path: &[&str], request: &Request) -> Result<()> {
    check(request, of_query(path))?;
    let body = request.json().map_err(ApiError::invalid)?;
    let mut given: Vec<&str> =
        request.parameters().filter(|(_, value)| !value.is_empty()).map(|(name, _)| name).collect();
    for (name, value) in body.as_object().into_iter().flatten() {
        if !matches!(path, ["topics", _, "search"]) || !POSITIONS.contains(&name.as_str()) {
            return Err(ApiError::invalid(format!("this route takes no field {name} in its body")));
        } else if !value.is_string() && !value.is_null() {
            return Err(ApiError::invalid(format!("{name} must be a string")));
        }
        given.extend(value.as_str().map(|_| name.as_str()));
    }
    let subjects: &[&str] = if path == ["why"] { &["topic", "node", "group"] } else { &[] };
    for names in EXCLUSIVE.into_iter().chain([subjects]) {
        if given.iter().filter(|name| names.contains(name)).count() > 1 {
            return Err(ApiError::invalid(format!("a request may have only one of {}", names.join(", "))));
        }
    }
    if matches!(path, ["topics", _, "groups"]) && given.contains(&"offset") && !given.contains(&"partition") {
        return Err(ApiError::invalid("offset needs a partition"));
    }
    match request.number::<i64>("from").zip(request.number("to")) {
        Some((from, to)) if from > to => Err(ApiError::invalid("the time range ends before it begins")),
        _ => Ok(()),
    }
}

pub fn check_change(request: &Request, may_lose_data: bool) -> Result<()> {
    // `dry_run=$UNSET` must not make the change.
    if request.parameters().any(|parameter| parameter == ("dry_run", "")) {
        return Err(ApiError::invalid("dry_run must be 1, true, 0 or false"));
    }
    check(request, if may_lose_data { &[("dry_run", Flag), ("confirm", Text)] } else { &[("dry_run", Flag)] })
}

/// An empty value counts as absent.
fn check(request: &Request, accepted: Accepted) -> Result<()> {
    if let Some(fault) = &request.query_fault {
        return Err(ApiError::invalid(fault.as_str()));
    }
    for (name, value) in request.parameters().filter(|(name, _)| *name != CACHE_BUSTER) {
        let Some((_, kind)) = accepted.iter().find(|(known, _)| *known == name) else {
            let names: Vec<&str> = accepted.iter().map(|(name, _)| *name).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(ApiError::invalid(format!("the parameter {name} is unknown; this route takes {names}")));
        };
        let expected = match kind {
            Count if !value.parse::<i32>().is_ok_and(|number| number >= 0) => "an integer from 0 to 2147483647",
            Long if value.parse::<i64>().is_err() => "an integer",
            Flag if !["1", "true", "0", "false"].contains(&value) => "1, true, 0 or false",
            _ => continue,
        };
        if !value.is_empty() {
            return Err(ApiError::invalid(format!("{name} must be {expected}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(target: &str) -> Option<String> {
        let request = Request::get(target);
        check_query(&request.path.split('/').collect::<Vec<_>>(), &request).err().map(|error| error.message)
    }

    #[test]
    fn unknown_malformed_and_contradictory_parameters_are_refused() {
        for target in
            ["cluster?_=17", "topics/t/search?q=a&offset=5&cursor=", "topics?degraded=0&", "why?topic=t&node="]
        {
            assert_eq!(refusal(target), None, "{target}");
        }
        for (target, expected) in [
            ("groups?topics=t", "the parameter topics is unknown; this route takes topic, q"),
            ("cluster?node=1", "this route takes none"),
            ("topics/t/records?partition=one", "partition must be an integer"),
            ("topics/t/records?offset=1e3", "offset must be an integer"),
            ("topics/t/records?offset=1&time=2", "only one of offset, time"),
            ("topics/t/records?offset=1&offset=2", "offset appears twice"),
            ("topics/t/search?q=100%", "not percent-encoded"),
            ("topics/t/search?from=2&to=1", "ends before it begins"),
            ("topics/t/groups?offset=1", "needs a partition"),
            ("topics?degraded", "degraded has no value"),
            ("topics?degraded=no", "1, true, 0 or false"),
            ("why?topic=t&group=g", "only one of topic, node, group"),
        ] {
            assert!(refusal(target).is_some_and(|why| why.contains(expected)), "{target}: {:?}", refusal(target));
        }
    }

    #[test]
    fn a_misspelt_dry_run_does_not_make_the_change() {
        for query in ["dryrun=1", "dry-run=1", "dry_run", "dry_run=", "dry_run=yes", "dry_run=1&dry_run=0"] {
            assert!(check_change(&Request::get(&format!("topics?{query}")), true).is_err(), "{query}");
        }
    }
}
