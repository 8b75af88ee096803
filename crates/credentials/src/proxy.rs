//! Chooses the HTTP proxy for a URL from the JVM's system properties, as Java's `DefaultProxySelector` does.

use std::collections::BTreeMap;

/// Java adds these to `http.nonProxyHosts`, unless that property is set and empty.
const LOOPBACK: &str = "localhost|127.*|[::1]|0.0.0.0|[::0]";

/// Returns the proxy's `host:port`, or `None` for a direct connection. An IPv6 `host` has its brackets.
pub fn select(properties: &BTreeMap<String, String>, is_https: bool, host: &str) -> Option<String> {
    let get = |name: &str| properties.get(name).map(String::as_str);
    // The names without a scheme are the older ones.
    let (prefixes, default_port) =
        if is_https { (["https.proxy", "proxy"], 443) } else { (["http.proxy", "proxy"], 80) };
    let host_of = |prefix| Some((prefix, get(&format!("{prefix}Host")).filter(|host| !host.is_empty())?));
    let (prefix, proxy) = prefixes.into_iter().find_map(host_of)?;
    let exceptions = match get("http.nonProxyHosts") {
        Some("") => String::new(),
        listed => format!("{}|{LOOPBACK}", listed.unwrap_or_default()).to_ascii_lowercase(),
    };
    if exceptions.split('|').any(|pattern| matches(pattern, &host.to_ascii_lowercase())) {
        return None;
    }
    let port_of = |prefix| get(&format!("{prefix}Port"))?.parse::<u16>().ok().filter(|port| *port != 0);
    let port = [prefix].into_iter().chain(prefixes).find_map(port_of).unwrap_or(default_port);
    Some(if proxy.contains(':') && !proxy.starts_with('[') {
        format!("[{proxy}]:{port}")
    } else {
        format!("{proxy}:{port}")
    })
}

/// A pattern may start or end with a star.
fn matches(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(suffix), Some(_)) => host.contains(suffix.strip_suffix('*').unwrap_or(suffix)),
        (Some(suffix), None) => host.ends_with(suffix),
        (None, Some(prefix)) => host.starts_with(prefix),
        (None, None) => host == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_is_chosen_as_in_java() {
        for (options, is_https, host, proxy) in [
            ("", false, "id.example", None),
            ("-Dhttp.proxyHost=p", false, "id.example", Some("p:80")),
            ("-Dhttp.proxyHost=p", true, "id.example", None),
            ("-Dhttps.proxyHost=p -Dhttp.proxyPort=1", true, "id.example", Some("p:443")),
            ("-Dhttps.proxyHost=::1 -Dhttps.proxyPort=3128", true, "id.example", Some("[::1]:3128")),
            ("-DproxyHost=p -DproxyPort=8", true, "id.example", Some("p:8")),
            ("-Dhttp.proxyHost=p", false, "127.0.0.9", None),
            ("-Dhttp.proxyHost=p -Dhttp.nonProxyHosts=", false, "127.0.0.9", Some("p:80")),
            ("-Dhttp.proxyHost=p -Dhttp.nonProxyHosts=a", false, "localhost", None),
            ("-Dhttps.proxyHost=p -Dhttp.nonProxyHosts=a|*.Example", true, "ID.example", None),
            ("-Dhttps.proxyHost=p -Dhttp.nonProxyHosts=10.*|example", true, "id.example", Some("p:443")),
            ("-Dhttps.proxyHost=p -Dhttp.nonProxyHosts=*", true, "id.example", None),
        ] {
            assert_eq!(select(&security::jaas::properties(options), is_https, host).as_deref(), proxy, "{options}");
        }
    }
}
