//! A request to the console: its parameters, its bounded body, and the checks against cross-site requests.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::api::ApiError;
use crate::memory::{Account, Lease, tree_bytes_max};

/// The largest bodies are reassignments and search cursors. A thousand partitions take about 30 KB in either.
const BODY_BYTES_MAX: usize = 256 << 10;
/// Parameters and cursors take up to this many times their size once they are decoded.
const DECODED_FACTOR: usize = 16;
/// A browser lets another origin send this header only after a CORS preflight, which the console never approves.
pub const CSRF_HEADER: &str = "zwirn-request";

/// The head of a request, as the server has parsed it. This is not `Debug`, because a header may hold a password.
pub struct RequestHead {
    pub method: String,
    /// Still percent-encoded, as is `query`.
    pub path: String,
    pub query: String,
    /// The names are in lower case.
    pub headers: BTreeMap<String, String>,
}

pub struct Request {
    pub method: String,
    pub path: String,
    parameters: BTreeMap<String, String>,
    /// Why the query string is ambiguous or malformed.
    pub query_fault: Option<String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl Request {
    pub fn new(RequestHead { method, path, query, headers }: RequestHead) -> Request {
        let (parameters, query_fault) = parse_query(&query);
        Request { method, path, parameters, query_fault, headers, body: Vec::new() }
    }

    /// Returns the lease for the body and for everything that is decoded from the request.
    pub fn read_body(&mut self, input: impl Read, account: &Arc<Account>) -> Result<Lease, ApiError> {
        if self.headers.contains_key("transfer-encoding") {
            return Err(ApiError::invalid("the body needs a Content-Length and no Transfer-Encoding"));
        }
        let length = self.header("content-length").map_or(Ok(0), str::parse::<usize>);
        let length = length.map_err(|_| ApiError::invalid("Content-Length is not a number"))?;
        if length > BODY_BYTES_MAX {
            return Err(ApiError::too_large(format!("a request's body may take {} KiB", BODY_BYTES_MAX >> 10)));
        }
        let mut lease = account.lease(length)?;
        self.body.reserve_exact(length);
        if !input.take(length as u64).read_to_end(&mut self.body).is_ok_and(|read| read == length) {
            return Err(ApiError::invalid("the body is shorter than its Content-Length, or too slow"));
        }
        let parameters = self.parameters().map(|(name, value)| 8 + name.len() + value.len()).sum::<usize>();
        lease.grow(DECODED_FACTOR * (length + parameters) + tree_bytes_max(&self.body))?;
        Ok(lease)
    }

    /// The part of the announced body that has not been read.
    pub fn unread_bytes(&self) -> u64 {
        let length = self.header("content-length").and_then(|text| text.parse::<u64>().ok());
        length.unwrap_or(0).saturating_sub(self.body.len() as u64)
    }

    /// Returns the request for one query of a combined stream, such as `why?topic=orders`.
    pub fn get(target: &str) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (method, headers) = ("GET".to_owned(), BTreeMap::new());
        Request::new(RequestHead { method, path: path.to_owned(), query: query.to_owned(), headers })
    }

    /// A search may use POST for a long cursor, and still changes nothing.
    pub fn is_read_only(&self) -> bool {
        let topic = self.path.strip_prefix("/api/v1/topics/").and_then(|rest| rest.strip_suffix("/search"));
        matches!(self.method.as_str(), "GET" | "HEAD")
            || self.method == "POST" && topic.is_some_and(|name| !name.contains('/'))
    }

    pub fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.text(name)?.parse().ok()
    }

    pub fn flag(&self, name: &str) -> bool {
        matches!(self.text(name), Some("1" | "true"))
    }

    /// An empty body counts as an empty object.
    pub fn json(&self) -> Result<Value, String> {
        if self.body.is_empty() {
            return Ok(Value::Object(Default::default()));
        }
        let value: Value =
            serde_json::from_slice(&self.body).map_err(|error| format!("the body is not JSON: {error}"))?;
        // The parser keeps only the last of two fields with one name.
        if fields_in_text(&self.body) != fields_in_tree(&value) {
            return Err("the body has the same field twice".to_owned());
        }
        if value.is_object() { Ok(value) } else { Err("the body is not a JSON object".to_owned()) }
    }

    /// The user name and password of HTTP Basic authentication.
    pub fn credentials(&self) -> Option<(String, String)> {
        let (scheme, encoded) = self.header("authorization")?.split_once(' ')?;
        let text = STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let text = String::from_utf8(text).ok()?;
        text.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub fn has_csrf_header(&self) -> bool {
        self.headers.contains_key(CSRF_HEADER)
    }

    /// Guards against DNS rebinding, where another site points its own name at this machine. It cannot do that with an IP
    /// address, with `localhost`, or with the node's `advertised` names and their first labels.
    pub fn has_known_host(&self, advertised: &[&str], allowed: &[String]) -> bool {
        let name = host_name(self.header("host").unwrap_or_default());
        let short = advertised.iter().filter_map(|name| name.split_once('.')).map(|(label, _)| label);
        let mut known = advertised.iter().copied().chain(short).chain(["localhost"]);
        name.parse::<IpAddr>().is_ok()
            || known.any(|known| !name.is_empty() && name.eq_ignore_ascii_case(known))
            || is_listed(name, allowed)
    }

    /// Whether a browser sent this request on behalf of another site.
    pub fn is_cross_site(&self, allowed: &[String]) -> bool {
        match self.header("sec-fetch-site") {
            // Scripts cannot forge this header. It also holds behind a proxy, where Host differs from Origin.
            Some("same-origin") => return false,
            None | Some("none") => {}
            // Another site may link to the page, but may not read the API.
            Some(_) if !self.path.starts_with("/api/") && self.header("sec-fetch-mode") == Some("navigate") => {}
            Some(_) => return true,
        }
        // Browsers send Sec-Fetch-Site only over HTTPS and to localhost.
        let is_own = |(_, authority): (&str, &str)| {
            Some(authority) == self.header("host") || is_listed(host_name(authority), allowed)
        };
        self.header("origin").is_some_and(|origin| !origin.split_once("://").is_some_and(is_own))
    }
}

/// Returns the parameters, and the first fault. A plus sign stands for a space in a query, but not in a path.
fn parse_query(query: &str) -> (BTreeMap<String, String>, Option<String>) {
    let (mut parameters, mut first_fault) = (BTreeMap::new(), None);
    for part in query.replace('+', " ").split('&').filter(|part| !part.is_empty()) {
        let fault = match part.split_once('=').map(|(name, value)| decode(name).zip(decode(value))) {
            None => format!("the parameter {part} has no value"),
            Some(None) => format!("the parameter {part} is not percent-encoded UTF-8"),
            Some(Some((name, value))) => match parameters.insert(name.clone(), value) {
                Some(_) => format!("the parameter {name} appears twice"),
                None => continue,
            },
        };
        first_fault.get_or_insert(fault);
    }
    (parameters, first_fault)
}

/// Counts the colons outside the strings of valid JSON.
fn fields_in_text(json: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b':' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn fields_in_tree(value: &Value) -> usize {
    match value {
        Value::Object(fields) => fields.len() + fields.values().map(fields_in_tree).sum::<usize>(),
        Value::Array(items) => items.iter().map(fields_in_tree).sum(),
        _ => 0,
    }
}

/// Removes the port, and the brackets of an IPv6 address.
fn host_name(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    }
}

/// An entry of the list may also be written as a URL. Only its host counts.
fn is_listed(name: &str, allowed: &[String]) -> bool {
    let is_same = |entry: &String| {
        let rest = entry.split_once("://").map_or(entry.as_str(), |(_, rest)| rest);
        host_name(rest.split('/').next().unwrap_or_default()).eq_ignore_ascii_case(name)
    };
    !name.is_empty() && allowed.iter().any(is_same)
}

/// Decodes percent escapes. Returns `None` for a malformed escape or invalid UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        out.push(if byte == b'%' { (digit()? * 16 + digit()?) as u8 } else { byte });
    }
    String::from_utf8(out).ok()
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// `line` is a method and a target. `headers` has the form `name: value|name: value`.
    pub fn head(line: &str, headers: &str) -> RequestHead {
        let (method, target) = line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = headers.split('|').filter_map(|header| header.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        RequestHead { method: method.to_owned(), path: path.to_owned(), query: query.to_owned(), headers }
    }

    fn request(target: &str, headers: &str) -> Request {
        Request::new(head(&format!("GET {target}"), headers))
    }

    #[test]
    fn a_plus_sign_is_a_space_only_in_the_query() {
        let request = request("/api/v1/records?topic=a%2Fb&q=x+%C3%A4%2B&bad=%zz&limit=5", "");
        assert_eq!((request.text("topic"), request.text("q"), request.text("bad")), (Some("a/b"), Some("x ä+"), None));
        assert_eq!(request.number("limit"), Some(5));
        assert_eq!(decode("a+b%20c").as_deref(), Some("a+b c"));
        assert_eq!([decode("%+1"), decode("%4"), decode("%ff")], [None, None, None]);
    }

    #[test]
    fn bodies_are_bounded_and_complete() {
        let read = |headers: &str, body: &str| {
            let mut request = Request::new(head("POST /api/v1/topics", headers));
            let lease = request.read_body(body.as_bytes(), &crate::memory::MemoryBudget::new(32 << 20).account());
            lease.map(|_| request.json()).map_err(|error| format!("{} {}", &error.status[..3], error.message))
        };
        assert_eq!(read("content-length: 12", "{\"name\":\"a\"}more").unwrap().unwrap()["name"], "a");
        assert!(read("content-length: 13", "{\"name\":\"a\"}").is_err_and(|why| why.contains("shorter")));
        assert_eq!(read("content-length: 99999999999", "").unwrap_err(), "413 a request's body may take 256 KiB");
        let objects = r#"{"":0},"#.repeat(30_000);
        assert!(read("content-length: 210000", &objects).is_err_and(|why| why.starts_with("413 one request may")));
        assert!(read("transfer-encoding: chunked", "").is_err_and(|why| why.contains("Content-Length")));
        assert!(read("content-length: 2", "[]").is_ok_and(|json| json.is_err()));
    }

    #[test]
    fn a_password_may_have_colons() {
        let credentials = |header: &str| request("/", &format!("authorization: {header}")).credentials();
        assert_eq!(credentials("Basic YW5uOmE6Yg=="), Some(("ann".to_owned(), "a:b".to_owned())));
        assert_eq!(credentials("Bearer YW5uOmE6Yg=="), None);
        assert_eq!(credentials("Basic ?"), None);
    }

    #[test]
    fn only_known_host_names_are_served() {
        let allowed = ["ui.example".to_owned(), "https://other.example:8443/".to_owned()];
        let is_known = |host: &str| request("/", &format!("host: {host}")).has_known_host(&["a.example"], &allowed);
        for host in
            ["localhost:9080", "A.example:9080", "a", "[::1]:9080", "127.0.0.1", "UI.example:81", "other.example"]
        {
            assert!(is_known(host), "{host}");
        }
        for host in ["evil.example:9080", "ui.example.evil.example", "a.evil.example", ""] {
            assert!(!is_known(host), "{host}");
        }
    }

    #[test]
    fn other_sites_are_refused_and_proxies_are_not() {
        for (path, headers, is_cross_site) in [
            ("/api/v1/cluster", "", false),
            ("/api/v1/cluster", "origin: http://localhost:9080", false),
            ("/api/v1/cluster", "origin: https://proxy.example|sec-fetch-site: same-origin", false),
            ("/api/v1/cluster", "origin: http://ui.example:81", false),
            ("/", "sec-fetch-site: none", false),
            ("/", "sec-fetch-site: cross-site|sec-fetch-mode: navigate", false),
            ("/api/v1/cluster", "sec-fetch-site: cross-site|sec-fetch-mode: navigate", true),
            ("/api/v1/cluster", "origin: https://ui.example:81|sec-fetch-site: same-site", true),
            ("/api/v1/cluster", "origin: http://localhost:9081", true),
            ("/api/v1/cluster", "origin: http://proxy.example", true),
            ("/api/v1/cluster", "origin: null", true),
        ] {
            let request = request(path, &format!("host: localhost:9080|{headers}"));
            assert_eq!(request.is_cross_site(&["ui.example".to_owned()]), is_cross_site, "{path} {headers}");
        }
    }
}
