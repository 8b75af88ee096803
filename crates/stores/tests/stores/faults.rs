//! Cloud stores that are dead, hang, refuse or lie.

use std::io::Read;
use std::sync::Arc;

use remote::{ErrorKind, ObjectStore};

use crate::conformance::BrokenSource;
use crate::mock::{Mock, ok, response};
use crate::{Scratch, assert_error, connect, errors, try_connect};

const STATIC: &str =
    "storage.aws.access.key.id=id storage.aws.secret.access.key=hunter2 storage.aws.session.token=hunter2";
const UPLOAD: &str = "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>";

fn s3(url: &str, more: &str) -> Arc<dyn ObjectStore> {
    connect("s3://bucket", &format!("storage.s3.endpoint.url={url} {STATIC} {more}"))
}

fn clouds(url: &str) -> [Arc<dyn ObjectStore>; 3] {
    [
        s3(url, ""),
        connect(
            "gs://bucket",
            &format!(r#"storage.gcs.endpoint.url={url} storage.gcs.credentials.json={{"access_token":"hunter2"}}"#),
        ),
        connect("az://bucket", &format!("storage.azure.endpoint.url={url} storage.azure.sas.token=sv=1&sig=hunter2")),
    ]
}

#[test]
fn a_dead_endpoint_is_unavailable() {
    // The server closes each connection without a response.
    let mock = Mock::start(|_| Some(String::new()));
    let stores = clouds(&mock.url);
    assert!(mock.take().is_empty(), "opening a store makes no request");
    std::thread::scope(|scope| {
        for store in &stores {
            scope.spawn(|| {
                errors(&**store)
                    .iter()
                    .for_each(|error| assert_error(error, ErrorKind::Unavailable, "cannot be reached"));
            });
        }
    });
    assert_eq!(mock.take().len(), 3 * 4 * 4, "each request has three retries");
}

#[test]
fn a_hanging_endpoint_times_out() {
    let mock = Mock::start(|_| None);
    let store = s3(&mock.url, "storage.s3.api.call.timeout=200");
    errors(&*store).iter().for_each(|error| assert_error(error, ErrorKind::Unavailable, "did not answer in time"));
}

#[test]
fn a_failed_upload_is_aborted() {
    // The part is larger than the sockets' buffers, so its upload stalls.
    let stalling = Mock::start(|head| if head.starts_with("PUT") { None } else { ok(UPLOAD) });
    let store = s3(&stalling.url, "storage.s3.api.call.timeout=2000");
    let error = store.put("a", &mut std::io::repeat(0).take(9 << 20)).unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "did not answer in time");
    let healthy = Mock::start(|_| ok(UPLOAD));
    let error = s3(&healthy.url, "").put("a", &mut std::io::repeat(0).take(9 << 20).chain(BrokenSource)).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Source);
    for mock in [stalling, healthy] {
        assert!(mock.take().last().unwrap().starts_with("DELETE /bucket/a?uploadId=u "));
    }
}

#[test]
fn a_brief_failure_is_retried() {
    let mut statuses = [503, 500, 200].into_iter();
    let mock = Mock::start(move |_| response(statuses.next()?, "", ""));
    s3(&mock.url, "storage.s3.storage.class=STANDARD_IA").put("a", &mut &b"x"[..]).unwrap();
    assert!(mock.take()[2].contains("x-amz-storage-class: STANDARD_IA"));
}

#[test]
fn a_refusal_comes_with_its_remedy_and_without_the_echoed_request() {
    for (status, headers, fields, kind, remedy) in [
        (403, "", "<Code>RequestTimeTooSkewed</Code>", ErrorKind::Denied, "clock"),
        (403, "", "<Code>SignatureDoesNotMatch</Code>", ErrorKind::Denied, "mistyped or expired"),
        (403, "", "<Code>AccessDenied</Code>", ErrorKind::Denied, "allow them to read"),
        (400, "", "<Code>QuotaExceeded</Code>", ErrorKind::Full, "free space"),
        (400, "", "<Region>eu-west-1</Region>", ErrorKind::Unavailable, "s3.region=eu-west-1"),
        (301, "x-amz-bucket-region: eu-west-1\r\n", "", ErrorKind::Unavailable, "s3.region=eu-west-1"),
        (404, "", "<Code>NoSuchBucket</Code>", ErrorKind::Unavailable, "create the bucket"),
        // A proxy or another server at the endpoint says nothing about objects.
        (404, "", "", ErrorKind::Unavailable, "the endpoint"),
    ] {
        let body = format!("<Error>{fields}<CanonicalRequest>hunter2</CanonicalRequest></Error>");
        let mock = Mock::start(move |_| response(status, headers, &body));
        for store in clouds(&mock.url) {
            errors(&*store).iter().for_each(|error| assert_error(error, kind, remedy));
        }
    }
}

#[test]
fn a_response_of_the_wrong_length_is_not_taken_for_the_object() {
    let range = "content-range: bytes 0-3/10\r\n";
    for script in [
        response(206, range, "01"),
        response(206, range, "0123456789"),
        response(200, "", "0123456789"),
        response(206, "content-range: bytes 1-4/10\r\n", "1234"),
        response(206, range, "0123").map(|whole| whole.replace("content-length: 4", "content-length: 999999999999")),
    ] {
        let mock = Mock::start(move |_| script.clone());
        assert_eq!(s3(&mock.url, "").get("a", 0..4).unwrap_err().kind, ErrorKind::Unavailable);
    }
}

#[test]
fn a_certificate_must_be_trusted_unless_the_check_is_off() {
    let (tls, certificate) = crate::mock::tls();
    let mock = Mock::with_tls(Some(tls), |_| ok(""));
    let put = |store: Arc<dyn ObjectStore>| store.put("a", &mut std::io::repeat(0).take(1 << 20));
    assert_error(&put(s3(&mock.url, "")).unwrap_err(), ErrorKind::Unavailable, "is not trusted");
    put(s3(&mock.url, "storage.aws.certificate.check.enabled=false")).unwrap();
    assert!(mock.take()[0].contains("UNSIGNED-PAYLOAD"));
    let dir = Scratch::new("tls");
    let keys = format!("storage.s3.endpoint.url={} {STATIC} storage.aws.checksum.check.enabled=true", mock.url);
    put(try_connect("s3://bucket", &keys, &[("SSL_CERT_FILE", &dir.file("ca.pem", &certificate))]).unwrap()).unwrap();
    assert!(!mock.take()[0].contains("UNSIGNED-PAYLOAD"));
}

#[test]
fn only_https_goes_through_the_proxy() {
    let (proxy, plain) = (Mock::start(|_| response(403, "", "")), Mock::start(|_| ok("")));
    let put = |url: &str| {
        let keys = format!("storage.s3.endpoint.url={url} {STATIC}");
        try_connect("s3://bucket", &keys, &[("HTTPS_PROXY", &proxy.url)]).unwrap().put("a", &mut &b"x"[..])
    };
    put(&plain.url).unwrap();
    assert!(proxy.take().is_empty());
    put(&plain.url.replace("http:", "https:")).unwrap_err();
    assert!(proxy.take()[0].starts_with("CONNECT 127.0.0.1:"));
}
