//! Parses the head of an HTTP/1.x request, for the server's own routes and for the console.

use std::collections::BTreeMap;

/// The request line and headers together. nginx forwards heads up to this size, and login proxies add long cookies.
const HEAD_BYTES_MAX: usize = 32 * 1024;
const HEADERS_MAX: usize = 128;

/// This is not `Debug`, because a header may hold a password.
pub struct RequestHead {
    pub method: String,
    /// Still percent-encoded, as is `query`.
    pub path: String,
    pub query: String,
    /// The names are in lower case. The values of a repeated header are joined with commas.
    pub headers: BTreeMap<String, String>,
}

/// Returns the head and its length, `None` while it is incomplete, or the status with which to refuse it.
pub fn parse(bytes: &[u8]) -> Result<Option<(RequestHead, usize)>, u16> {
    let mut fields = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut fields);
    let len = match request.parse(&bytes[..bytes.len().min(HEAD_BYTES_MAX)]) {
        Ok(httparse::Status::Complete(len)) => len,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return Ok(None),
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => return Err(431),
        Err(_) => return Err(400),
    };
    let mut headers = BTreeMap::<String, String>::new();
    for field in &*request.headers {
        let (name, value) = (field.name.to_ascii_lowercase(), String::from_utf8_lossy(field.value));
        match headers.get_mut(&name) {
            Some(_) if name == "host" => return Err(400),
            Some(earlier) => earlier.extend([", ", value.trim()]),
            None => drop(headers.insert(name, value.trim().to_owned())),
        }
    }
    let target = request.path.unwrap_or_default();
    let (mut path, query) = target.split_once('?').unwrap_or((target, ""));
    if !path.starts_with('/') {
        // In the absolute form the target's authority replaces the Host header (RFC 9112, 3.2.2).
        let is_http = |scheme: &str| ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
        let (_, rest) = path.split_once("://").filter(|(scheme, _)| is_http(scheme)).ok_or(400u16)?;
        let authority;
        (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        if authority.is_empty() || authority.contains('@') {
            return Err(400);
        }
        headers.insert("host".to_owned(), authority.to_owned());
    }
    let method = request.method.unwrap_or_default().to_owned();
    Ok(Some((RequestHead { method, path: path.to_owned(), query: query.to_owned(), headers }, len)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(text: &str) -> Result<Option<String>, u16> {
        let shown = |(head, len): (RequestHead, usize)| {
            let host = head.headers.get("host").map_or("-", String::as_str);
            format!("{} {host} {} ?{} +{}", head.method, head.path, head.query, &text[len..])
        };
        parse(text.as_bytes()).map(|head| head.map(shown))
    }

    #[test]
    fn targets_in_origin_and_absolute_form() {
        for (text, expected) in [
            ("GET /metrics HTTP/1.1\r\nHOST: x \r\n\r\n", "GET x /metrics ? +"),
            ("HEAD /readyz?verbose HTTP/1.0\n\n", "HEAD - /readyz ?verbose +"),
            ("POST /api/v1/topics HTTP/1.1\r\n\r\n{}", "POST - /api/v1/topics ? +{}"),
            ("GET http://a:1/healthz?u=http://b/ HTTP/1.1\r\nHost: x\r\n\r\n", "GET a:1 /healthz ?u=http://b/ +"),
            ("GET HTTPS://[::1]:1?a=/b HTTP/1.1\r\n\r\n", "GET [::1]:1 / ?a=/b +"),
        ] {
            assert_eq!(summary(text), Ok(Some(expected.to_owned())));
        }
    }

    #[test]
    fn incomplete_malformed_and_oversized_heads() {
        assert_eq!(summary("GET /metrics HTTP/1.1\r\nHost: x\r\n"), Ok(None));
        for text in [
            "\x16\x03\x01",
            "GET metrics HTTP/1.1\r\n\r\n",
            "GET ftp://a/ HTTP/1.1\r\n\r\n",
            "GET http:///a HTTP/1.1\r\n\r\n",
            "GET http://localhost:1@a/ HTTP/1.1\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        ] {
            assert_eq!(summary(text), Err(400), "{text}");
        }
        assert_eq!(summary(&format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(HEAD_BYTES_MAX))), Err(431));
        assert_eq!(summary(&format!("GET / HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(HEADERS_MAX + 1))), Err(431));
    }
}
